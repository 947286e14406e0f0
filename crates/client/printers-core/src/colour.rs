//! Adds ANSI colours to finished output, whose control characters are already escaped.

use alloc::format;
use alloc::string::String;

const BOLD: &str = "1";
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Phases, conditions and reasons, as they appear in a cell of their own.
const STATUSES: [(&str, &str); 3] = [
    (GREEN, "Active Available Bound Complete Completed Ready Running Succeeded"),
    (
        YELLOW,
        "ContainerCreating Pending PodInitializing Ready,SchedulingDisabled Released \
         SchedulingGated Suspended Terminating Unknown Waiting Warning",
    ),
    (
        RED,
        "ContainerStatusUnknown CrashLoopBackOff CreateContainerConfigError CreateContainerError \
         DeadlineExceeded ErrImageNeverPull ErrImagePull Error Evicted Failed ImagePullBackOff \
         InvalidImageName Lost NotReady NotReady,SchedulingDisabled OOMKilled RunContainerError \
         StartError",
    ),
];

const PREFIXES: [(&str, &str); 4] =
    [(RED, "error:"), (RED, "Error from server"), (YELLOW, "warning:"), (YELLOW, "Warning:")];

/// Whether a terminal gets colours, given `NO_COLOR` and `TERM`.
pub fn is_wanted(no_color: Option<&str>, term: Option<&str>) -> bool {
    no_color.is_none_or(str::is_empty) && !matches!(term, None | Some("" | "dumb"))
}

/// Makes header lines bold, and colours statuses.
pub fn table(text: &str) -> String {
    map_lines(text, |line| {
        let is_header = line.starts_with(char::is_uppercase) && !line.contains(char::is_lowercase);
        if is_header { paint(BOLD, line) } else { statuses(line) }
    })
}

/// Colours the statuses among the values of a description.
pub fn description(text: &str) -> String {
    map_lines(text, |line| {
        // The first cell is a field's or a condition's name.
        let indent = line.len() - line.trim_start().len();
        let (name, values) = line.split_at(line[indent..].find("  ").map_or(0, |at| indent + at));
        if name.is_empty() { line.into() } else { format!("{name}{}", statuses(values)) }
    })
}

/// Colours the words that mark an error or a warning.
pub fn message(text: &str) -> String {
    map_lines(text, |line| {
        let marked = |(colour, prefix): &(&str, &str)| {
            line.strip_prefix(prefix).map(|rest| paint(colour, prefix) + rest)
        };
        PREFIXES.iter().find_map(marked).unwrap_or_else(|| line.into())
    })
}

fn map_lines(text: &str, change: impl Fn(&str) -> String) -> String {
    let line = |line: &str| match line.strip_suffix('\n') {
        Some(line) => change(line) + "\n",
        None => change(line),
    };
    text.split_inclusive('\n').map(line).collect()
}

/// Colours the status cells of a line. Cells are separated by at least two spaces.
fn statuses(line: &str) -> String {
    let cell = |padded: &str| {
        let status = padded.trim();
        let reason = status.strip_prefix("Init:").unwrap_or(status);
        match STATUSES.iter().find(|(_, words)| words.split(' ').any(|word| word == reason)) {
            Some((colour, _)) => padded.replace(status, &paint(colour, status)),
            None => padded.into(),
        }
    };
    line.split_inclusive("  ").map(cell).collect()
}

fn paint(colour: &str, text: &str) -> String {
    format!("\x1b[{colour}m{text}\x1b[0m")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: String) -> String {
        text.replace("\x1b[0m", ">").replace("\x1b[", "<")
    }

    #[test]
    fn only_whole_cells_are_coloured() {
        let text = "NAME   STATUS   NOTE\na      Running   Error again\nb    Init:Error\n";
        let wanted =
            "<1mNAME   STATUS   NOTE>\na      <32mRunning>   Error again\nb    <31mInit:Error>\n";
        assert_eq!(shown(table(text)), wanted);
    }

    #[test]
    fn condition_names_are_not_coloured_as_statuses() {
        let text = "Status:  Pending\n  Ready   False\nError\n";
        assert_eq!(shown(description(text)), "Status:  <33mPending>\n  Ready   False\nError\n");
    }
}
