//! Reads configuration files for `knarr import k3s`: those of k3s, and those that it plans.

use std::path::Path;

use clap::{ArgAction, Command};

use super::files::Files;
use super::{RENAMED, Setting, Settings, flag, format_flag, last, remove_agent_settings};
use crate::k3s;

/// The settings of a k3s server, under k3s's names.
pub struct K3sConfig(Files);

impl K3sConfig {
    /// Reads `config.yaml` and its drop-ins.
    pub fn read(root: &Command, file: &Path) -> Self {
        Self(Files::read_untranslated(root, file, false, true))
    }

    /// Adds flags that override the settings so far.
    pub fn add(&mut self, flags: &[(String, String)], origin: &str) {
        for (name, setting) in group(flags, origin) {
            self.place(&name).insert(name, setting);
        }
    }

    /// Adds those flags that are not set yet.
    pub fn add_defaults(&mut self, flags: &[(String, String)], origin: &str) {
        for (name, setting) in group(flags, origin) {
            self.place(&name).entry(name).or_insert(setting);
        }
    }

    pub fn value(&self, name: &str) -> Option<String> {
        last(&self.0.k3s, name).or_else(|| last(&self.0.settings, name)).filter(|it| !it.is_empty())
    }

    pub fn is_on(&self, name: &str) -> bool {
        let value = self.0.k3s.get(name).and_then(|setting| setting.values.last());
        value.is_some_and(|value| k3s::normalized(value) == "true")
    }

    /// Removes a setting that the caller translates.
    pub fn take(&mut self, name: &str) -> Option<String> {
        let value = self.value(name);
        self.place(name).remove(name);
        value
    }

    /// The settings for `knarr up`, and a line for each that does not carry over.
    pub fn translate(mut self, root: &Command) -> (Settings, Vec<String>) {
        self.0.translate(root);
        (self.0.settings, [self.0.errors, self.0.unused].concat())
    }

    fn place(&mut self, name: &str) -> &mut Settings {
        if k3s::is_key(name) { &mut self.0.k3s } else { &mut self.0.settings }
    }
}

fn group(flags: &[(String, String)], origin: &str) -> Settings {
    let mut settings = Settings::new();
    for (name, value) in flags {
        let name = RENAMED.iter().find(|(old, _)| old == name).map_or(&**name, |(_, new)| new);
        let empty = Setting { values: Vec::new(), origin: origin.to_owned() };
        settings.entry(name.to_owned()).or_insert(empty).values.push(value.clone().into());
    }
    settings
}

/// The arguments that `knarr up` takes from a configuration file and its drop-ins, one for each
/// item of a list, and the errors in the files.
pub fn up_arguments(root: &Command, file: &Path) -> (Vec<String>, Vec<String>) {
    let Files { mut settings, errors, .. } = Files::read(root, None, file, true);
    if !settings.contains_key("join") {
        remove_agent_settings(&mut settings);
    }

    let up = root.find_subcommand("up").expect("it is a subcommand");
    let mut arguments = Vec::new();
    for (name, setting) in &settings {
        let Some(flag) = flag(up, name) else { continue };
        let is_list = matches!(flag.get_action(), ArgAction::Append);
        let delimiter = if is_list { flag.get_value_delimiter() } else { None };

        let values = setting.values.iter().map(|value| value.for_flag(flag));
        let items = values.flat_map(|value| value.split(|it| Some(it) == delimiter));
        arguments.extend(items.filter_map(|item| format_flag(flag, name, item)));
    }
    (arguments, errors)
}
