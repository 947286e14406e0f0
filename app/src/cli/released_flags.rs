//! Checks that the commands and flags of every release are still accepted.

use std::fs;
use std::path::Path;

use clap::CommandFactory as _;

use super::Cli;

#[test]
fn every_command_and_flag_of_a_release_still_exists() {
    let mut root = Cli::command();
    root.build();
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/tests/releases");

    let mut checked = 0;
    for release in fs::read_dir(releases).unwrap() {
        let text = fs::read_to_string(release.unwrap().path().join("flags.txt")).unwrap();
        for line in text.lines() {
            let (path, flags) = line.split_once(':').unwrap();
            let command = path.split(' ').skip(1).fold(&root, |command, name| {
                command.find_subcommand(name).unwrap_or_else(|| panic!("{path} is gone"))
            });

            for flag in flags.split_whitespace() {
                let name = flag.trim_start_matches('-').trim_end_matches('=');
                let mut args = command.get_arguments();
                let arg = args.find(|arg| {
                    arg.get_long() == Some(name)
                        || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
                });

                let values = arg.unwrap_or_else(|| panic!("{path} {flag} is gone")).get_num_args();
                let values = values.unwrap_or_default();
                let fits = match flag.ends_with('=') {
                    true => values.takes_values(),
                    false => values.min_values() == 0,
                };
                assert!(fits, "{path} {flag} takes another number of values");
                checked += 1;
            }
        }
    }

    assert!(checked > 500, "only {checked} flags were found");
}
