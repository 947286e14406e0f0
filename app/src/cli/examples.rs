//! Checks the command lines in the help's examples, the Lima template and the CI workflow.

use std::path::Path;
use std::{fs, iter, process};

use clap::CommandFactory as _;
use knarr_config::etcd::sources::CommandLine;
use knarr_config::{node_components, upstream_flags};
use knarr_json_core::Value;

use super::{Cli, help, other_tools};

/// The arguments of each knarr command in a script. No argument may contain a space.
fn command_lines(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("2>&1", "").replace("\\\n", " ");
    let commands = script.split(['\n', '|', ';', '&']).map(|command| {
        let words = command.split_whitespace().skip_while(|word| *word == "sudo");
        let words = words.take_while(|word| !word.starts_with(['>', '#']));
        words.map(|word| word.trim_matches(['"', '\'']).to_owned()).collect::<Vec<_>>()
    });
    commands.filter(|words| words.first().is_some_and(|word| word == "knarr")).collect()
}

/// Parses a command line as [`super::run`] does, without this machine's configuration. Returns the
/// subcommands that it selects.
fn parse(args: Vec<String>) -> String {
    let mut args = upstream_flags::with_subcommand(other_tools::translate(args));
    node_components::resolve_kubelet(Cli::command, &mut args);
    let mut line = CommandLine::read(Cli::command, args, iter::empty()).unwrap();
    upstream_flags::remove(Cli::command, &mut line).unwrap();
    let matches = Cli::command().try_get_matches_from(&line.args);
    let matches = matches.unwrap_or_else(|error| panic!("{}: {error}", line.args.join(" ")));
    let path = iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand())
        .map(|(name, _)| name);
    path.collect::<Vec<_>>().join(" ")
}

#[test]
fn help_examples_parse_as_their_own_command() {
    for entry in help::entries() {
        for example in entry.examples {
            let paths: Vec<_> = command_lines(example.line).into_iter().map(parse).collect();
            assert_eq!(paths, [entry.path], "{}", example.line);
        }
    }
}

/// Checks the script at `key` in each item of the lists. Returns the knarr commands that they run.
fn check_scripts(file: &str, lists: &[&str], key: &str) -> Vec<String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(file);
    let tree: Value = serde_saphyr::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    let items = lists.iter().flat_map(|list| tree.pointer(list).unwrap().as_array().unwrap());
    let commands = items.filter_map(|item| item[key].as_str()).flat_map(|script| {
        let status = process::Command::new("bash").args(["-n", "-c", script]).status().unwrap();
        assert!(status.success(), "{script}");
        command_lines(script).into_iter().map(parse)
    });
    commands.collect()
}

#[test]
fn lima_template_has_valid_scripts() {
    let commands = check_scripts("lima.yaml", &["/provision", "/probes"], "script");
    assert!(commands.contains(&"kubeconfig".to_owned()), "{commands:?}");
}

#[test]
fn ci_workflow_has_valid_scripts() {
    let commands = check_scripts("github-actions.yaml", &["/jobs/test/steps"], "run");
    assert!(commands.contains(&"up".to_owned()), "{commands:?}");
}

#[test]
fn setup_action_has_valid_scripts() {
    let commands = check_scripts("../.github/actions/setup/action.yml", &["/runs/steps"], "run");
    assert_eq!(commands, ["check host"]);
}
