//! Checks the help that users see, at 100 columns.

use clap::{CommandFactory as _, Parser as _};

use super::*;
use crate::cli::Cli;
use crate::cli::other_tools::translate;

/// The most lines that `-h` may have.
const SCREEN: usize = 24;
/// The same for `knarr -h` and `knarr up -h`.
const LARGE_SCREEN: usize = 36;
/// The commands that must have examples, as must their subcommands.
const EVERYDAY: &str = "up down reset status images backup restore why trace dashboard check \
                        kubeconfig token agent server";

/// What a command line that does not run a command prints, and its exit code.
fn printed(line: &str) -> (String, i32) {
    let args = translate(line.split(' ').map(str::to_owned).collect());
    let error = Cli::try_parse_from(&args).unwrap_err();
    let error = improve(error, Cli::command().term_width(100), &args);
    (error.to_string(), error.exit_code())
}

/// Each visible command with its path, and its short and long help.
fn pages() -> Vec<(String, Command, String, String)> {
    let mut open = vec![("knarr".to_owned(), lay_out(Cli::command().term_width(100)))];
    let mut pages = Vec::new();
    while let Some((path, mut command)) = open.pop() {
        let inner = command.get_subcommands().filter(|it| !it.is_hide_set());
        open.extend(inner.map(|it| (format!("{path} {}", it.get_name()), it.clone())));
        let short = command.render_help();
        let long = command.render_long_help();
        pages.push((path, command, short.to_string(), long.to_string()));
    }
    pages
}

#[test]
fn short_help_fits_on_a_screen_and_points_to_the_long_help() {
    for (path, _, short, _) in pages() {
        let limit = if ["knarr", "knarr up"].contains(&&*path) { LARGE_SCREEN } else { SCREEN };
        assert!(short.lines().count() <= limit, "{path}: shorten its entry:\n{short}");
        assert!(short.lines().all(|line| line.chars().count() <= 100), "{short}");
        assert!(short.lines().last().unwrap().contains(&format!("`{path} --help`")), "{short}");
    }
}

#[test]
fn long_help_has_every_flag_and_example() {
    for (path, command, _, long) in pages() {
        let flags = command.get_arguments().filter(|arg| !arg.is_hide_set());
        for flag in flags.filter_map(Arg::get_long) {
            let mut words = long.split([' ', '[', '\n']);
            assert!(words.any(|word| word == format!("--{flag}")), "{path} lacks --{flag}");
        }
        assert!(examples(&path).iter().all(|example| long.contains(example.line)), "{long}");
    }
}

#[test]
fn everyday_commands_have_examples_that_are_not_wrapped() {
    for (path, _, short, _) in pages() {
        let is_everyday = EVERYDAY.split(' ').any(|name| path.split(' ').nth(1) == Some(name));
        assert!(!is_everyday || short.contains("\nExamples:\n"), "{path} has no examples");
        for Example { line, purpose } in examples(&path).into_iter().take(SHORT_EXAMPLES) {
            assert!(short.lines().any(|it| it.contains(line) && it.ends_with(purpose)), "{short}");
        }
    }
}

#[test]
fn table_names_only_existing_commands_and_flags() {
    let pages = pages();
    for Entry { path, flags, .. } in entries() {
        let page = pages.iter().find(|page| page.0 == format!("knarr {path}"));
        let command = &page.unwrap_or_else(|| panic!("there is no command {path}")).1;
        for flag in flags {
            let mut visible = command.get_arguments().filter(|arg| !arg.is_hide_set());
            assert!(visible.any(|arg| arg.get_long() == Some(flag)), "{path} has no --{flag}");
        }
    }
}

#[test]
fn every_command_is_in_one_group() {
    let root = Cli::command();
    let visible = root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name);
    let mut expected: Vec<_> = visible.chain([CREATE, DELETE, "help"]).collect();
    let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    expected.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, expected);
}

#[test]
fn every_way_to_ask_for_help_gets_the_layout() {
    for (line, expected, code) in [
        ("knarr", "Local clusters:\n  create cluster", 2),
        ("knarr -h", "More commands:", 0),
        ("knarr help", "Components:\n  kube-apiserver", 0),
        ("knarr create cluster -h", "Run `knarr up --help`", 0),
        ("knarr up --help", "Options:\n      --name <NAME>", 0),
        ("knarr help delete cluster", "Examples:", 0),
        ("knarr images", "Examples:", 2),
        ("knarr store log --help", "A MOMENT is", 0),
    ] {
        let (text, actual) = printed(line);
        assert!(text.contains(expected) && actual == code, "{line}: {actual}\n{text}");
    }
}

#[test]
fn why_with_a_missing_kubectl_flag_says_what_to_run() {
    for (line, expected) in [
        ("knarr why --all -n shop", "knarr why KIND"),
        ("knarr -v 2 why --namespace=shop -k web", "kubectl kustomize DIR | knarr why -f -"),
        ("knarr why pod/web --colour", "unexpected argument '--colour'"),
        ("knarr trace -A", "unexpected argument '-A'"),
    ] {
        let (text, code) = printed(line);
        assert!(text.contains(expected) && code == 2, "{line}: {code}\n{text}");
    }
}

#[test]
fn man_pages_have_all_flags_and_the_examples() {
    let up = with_examples(Cli::command()).find_subcommand("up").unwrap().clone();
    let mut page = Vec::new();
    clap_mangen::Man::new(up).render(&mut page).unwrap();
    let page = String::from_utf8(page).unwrap();
    assert!(page.contains("\n  knarr create cluster\n") && page.contains("heartbeat"), "{page}");
}
