//! The report of an import, in sections.

use std::collections::BTreeMap;
use std::fmt;

use knarr_k3s_core::objects::Report;

use super::files::Plan;

/// The sections in the order of the report, which ends with the most severe ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Section {
    Writes,
    Volumes,
    Dropped,
    Notes,
    Unsupported,
    NotEvaluated,
    NotApplied,
    Refused,
    SelfSigned,
    PartlyServed,
    NotServed,
    Unprotected,
    StopsStart,
}

impl Section {
    fn title(self) -> &'static str {
        match self {
            Self::Writes => "Writes",
            Self::Volumes => "Uses these volumes in place, with the reclaim policy Retain",
            Self::Dropped => "Leaves out",
            Self::Notes => "Notes",
            Self::Unsupported => "Does not carry over",
            Self::NotEvaluated => "Could not be evaluated",
            Self::NotApplied => "Will not be applied",
            Self::Refused => "Will not run",
            Self::SelfSigned => "Will have a self-signed certificate",
            Self::PartlyServed => "Will be partly served",
            Self::NotServed => "Will not be served",
            Self::Unprotected => "Will lose a protection",
            Self::StopsStart => "Will stop the start",
        }
    }
}

/// The lines of the report.
#[derive(Debug, Default)]
pub(super) struct Findings(BTreeMap<Section, Vec<String>>);

impl Findings {
    pub(super) fn new(plan: &Plan<'_>, report: Report) -> Self {
        let mut this = Self::default();
        let dropped = report.dropped.iter().map(|(what, count)| format!("{count} objects: {what}"));
        this.add(Section::Writes, plan.files.keys().map(|path| path.display().to_string()));
        this.add(Section::Volumes, report.volumes);
        this.add(Section::Dropped, dropped);
        this.add(Section::Notes, report.notes);
        this.add(Section::Unsupported, report.unsupported.into_iter().chain(plan.notes.clone()));
        this.add(Section::Unprotected, report.unprotected);
        this.add(Section::StopsStart, plan.obstacles.clone());
        this
    }

    pub(super) fn add(&mut self, section: Section, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            // Tenants write the objects that the lines quote.
            let line = line.replace(char::is_control, " ");
            self.0.entry(section).or_default().push(line);
        }
    }

    pub(super) fn has(&self, section: Section) -> bool {
        self.0.contains_key(&section)
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sections = self.0.iter();
        sections
            .try_for_each(|(it, lines)| write!(f, "\n{}:\n  {}", it.title(), lines.join("\n  ")))
    }
}
