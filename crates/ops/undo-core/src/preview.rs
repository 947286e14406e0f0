//! The text of a plan, and the commands that repeat and reverse it.

use alloc::format;
use alloc::string::String;
use core::fmt;

use knarr_diagnosis_core::timeline::arguments;
use knarr_diagnosis_core::{Change, visible};

use crate::plan::{Action, Plan};

impl Plan {
    /// The command that completes this plan after an interruption, whatever it has written.
    pub fn repeat_command(&self) -> String {
        let revision = self.marker.revision;
        let point = if self.is_of_one_write {
            format!("--revision {}", revision + 1)
        } else {
            format!("--at {revision}")
        };

        let prune = if self.options.prune { " --prune" } else { "" };
        let overwrite = if self.options.overwrite { " --overwrite" } else { "" };
        visible(&format!("knarr undo {} {point}{prune}{overwrite}", arguments(&self.target)))
    }

    /// The command that takes this plan back.
    pub fn reverse_command(&self) -> String {
        let command = visible(&format!("knarr undo {}", arguments(&self.target)));
        // `--at` would also revert the contents of a Namespace of which only a label changed.
        if let [step] = self.steps.as_slice()
            && step.object == self.target
            && step.object.resource() == "namespaces"
            && matches!(step.action, Action::Update { .. })
        {
            return command;
        }

        let creates =
            self.steps.iter().any(|step| matches!(step.action, Action::Recreate { exists: false }));
        format!("{command} --at {}{}", self.planned_at, if creates { " --prune" } else { "" })
    }
}

/// Names and differences. The values of Secrets are masked.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&visible(&self.title))?;

        for step in &self.steps {
            let verb = match step.action {
                Action::Recreate { exists: false } => "recreate",
                Action::Recreate { exists: true } => "exists",
                Action::Update { .. } => "change",
                Action::Delete { .. } => "DELETE",
            };
            write!(f, "\n  {verb:<8}  {}", visible(&arguments(&step.object)))?;

            if let Action::Update { from, to, .. } = &step.action {
                for line in Change::new(&step.object.kind, from, to).lines {
                    write!(f, "\n      {line}")?;
                }
            }
        }

        for (heading, lines) in [("Notes", &self.notes), ("Cannot be brought back", &self.problems)]
        {
            if !lines.is_empty() {
                write!(f, "\n{heading}:")?;
            }
            for line in lines {
                write!(f, "\n  {}", visible(line))?;
            }
        }
        Ok(())
    }
}
