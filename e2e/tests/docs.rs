//! Tests the manual's commands and its site. Blocks marked `sh` are run in order on a machine with
//! a running knarr; `docs/` has stand-ins for `ssh` and `systemctl`. Blocks marked `sh parsed` need
//! other software or more time, so only their knarr commands are parsed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_e2e::{Machine, Outcome, alone};

/// The pages, each with a test of its own below.
const PAGES: [&str; 48] = [
    "../README",
    "README",
    "add-ons",
    "automatic-certificates",
    "backup",
    "benchmarks",
    "certificates",
    "ci",
    "cni",
    "coming-from",
    "compatibility",
    "compatible-software",
    "concepts",
    "conformance",
    "dashboard",
    "data-plane",
    "devices",
    "differences",
    "dns",
    "drop-in",
    "etcd",
    "faq",
    "glossary",
    "high-availability",
    "images",
    "ingress-annotations",
    "install",
    "kubectl",
    "load-balancers",
    "local-development",
    "macos",
    "monitoring",
    "network-policies",
    "networking",
    "nodes",
    "raspberry-pi",
    "requirements",
    "rootless",
    "scale",
    "scheduling",
    "security",
    "storage",
    "time-travel",
    "traffic",
    "troubleshooting",
    "tutorial",
    "upgrading",
    "windows",
];
/// The pages whose `text` blocks are the output of their commands.
const WITH_OUTPUT: [&str; 2] = ["nodes", "tutorial"];

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs")
}

/// A page's code blocks with this language tag.
pub(crate) fn blocks(page: &str, language: &str) -> Vec<String> {
    let text = fs::read_to_string(docs().join(format!("{page}.md"))).unwrap();
    let mut blocks = Vec::new();
    let mut open = None::<(bool, String)>;

    for line in text.lines() {
        match (&mut open, line.strip_prefix("```")) {
            (None, Some(tag)) => open = Some((tag.trim() == language, String::new())),
            (Some(_), Some(_)) => {
                let (is_wanted, block) = open.take().unwrap();
                blocks.extend(is_wanted.then_some(block));
            }
            (Some((_, block)), None) => *block += &format!("{line}\n"),
            (None, None) => {}
        }
    }
    blocks
}

/// Gives the machine private copies of knarr's default directories.
fn isolate_default_dirs(machine: &Machine) {
    let path = |name: &str| machine.path(name).display().to_string();
    let kubectl = machine.kubectl_command("").get_program().to_owned();
    let script = format!(
        "mkdir -p {home} {bin} {lib} {log} {etc} {work}
         mount --bind {lib} /var/lib; mount --bind {log} /var/log
         mount -t overlay etc -o lowerdir=/etc,upperdir={etc},workdir={work} /etc
         ln -s {knarr} {bin}/knarr; ln -s \"$0\" {bin}/kubectl
         printf '#!/bin/sh\\nexec \"$@\"\\n' > {bin}/sudo; chmod +x {bin}/sudo
         cp {busybox} {home}/busybox.tar; cp {stand_ins}/ssh {stand_ins}/systemctl {bin}",
        home = path("home"),
        bin = path("bin"),
        lib = path("lib"),
        log = path("log"),
        etc = path("etc"),
        work = path("etc-work"),
        knarr = machine.binary().display(),
        busybox = machine.archive("busybox").display(),
        stand_ins = docs().with_file_name("e2e/tests/docs").display(),
    );
    Outcome::of(Command::new("sh").args(["-ec", &script]).arg(kubectl)).success();
}

/// Runs a script in bash, as a reader would.
fn typed(machine: &Machine, script: &str) -> Outcome {
    let path = format!("{}:{}", machine.path("bin").display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-xc", script]).env("PATH", path);
    command.env("HOME", machine.path("home")).current_dir(machine.path("home"));
    Outcome::of(command.env_remove("KUBECONFIG").env_remove("SUDO_UID").stdin(Stdio::null()))
}

/// Runs a page's code blocks in order.
fn follow(machine: &Machine, page: &str) {
    isolate_default_dirs(machine);
    // The tutorial starts its own cluster.
    if page != "tutorial" {
        typed(machine, "knarr up --detach --wait 60s").success();
    }
    let nginx = machine.archive("nginx");
    typed(machine, &format!("knarr images import busybox.tar {}", nginx.display())).success();

    let has_output = WITH_OUTPUT.contains(&page);
    // The expected output is a terminal's: with standard error, and without bash's trace.
    let terminal = if has_output { "set +x; exec 2>&1\n" } else { "" };
    let outcome = typed(machine, &format!("{terminal}{}", blocks(page, "sh").concat()));

    machine.record_cgroups();
    let reset = "for host in $(ls hosts); do ssh $host knarr reset --yes; done; knarr reset --yes";
    typed(machine, reset).success();
    let output = outcome.success();
    if has_output {
        assert_has_words(&output, &blocks(page, "text").concat());
    }
}

/// Asserts that the output has the expected words in order. Words with a digit are names,
/// addresses or times, which vary, and an ellipsis marks an omission.
fn assert_has_words(output: &str, expected: &str) {
    let is_fixed = |word: &&str| !word.contains(|it: char| it.is_ascii_digit() || it == '…');
    let mut actual = output.split_whitespace();
    for line in expected.lines() {
        for word in line.split_whitespace().filter(is_fixed) {
            assert!(actual.any(|it| it == word), "no {word:?} of {line:?} in:\n{output}");
        }
    }
}

#[test]
fn backup_page_commands_succeed() {
    alone(|machine| follow(machine, "backup"));
}

#[test]
fn certificates_page_commands_succeed() {
    alone(|machine| follow(machine, "certificates"));
}

#[test]
fn devices_page_commands_succeed() {
    alone(|machine| follow(machine, "devices"));
}

#[test]
fn high_availability_page_commands_succeed() {
    alone(|machine| follow(machine, "high-availability"));
}

#[test]
fn disaster_recovery_commands_succeed() {
    alone(|machine| {
        isolate_default_dirs(machine);
        let script = blocks("high-availability", "sh sites").concat();
        let output = typed(machine, &script).success();
        assert!(output.contains("far is a follower"), "{output}");
    });
}

#[test]
fn images_page_commands_succeed() {
    alone(|machine| follow(machine, "images"));
}

#[test]
fn install_page_commands_succeed() {
    alone(|machine| follow(machine, "install"));
}

#[test]
fn kubectl_page_commands_succeed() {
    alone(|machine| follow(machine, "kubectl"));
}

#[test]
fn monitoring_page_commands_succeed() {
    alone(|machine| follow(machine, "monitoring"));
}

#[test]
fn network_policies_page_commands_succeed() {
    alone(|machine| follow(machine, "network-policies"));
}

#[test]
fn networking_page_commands_succeed() {
    alone(|machine| follow(machine, "networking"));
}

#[test]
fn nodes_page_commands_succeed() {
    alone(|machine| follow(machine, "nodes"));
}

#[test]
fn requirements_page_commands_succeed() {
    alone(|machine| follow(machine, "requirements"));
}

#[test]
fn security_page_commands_succeed() {
    alone(|machine| follow(machine, "security"));
}

#[test]
fn storage_page_commands_succeed() {
    alone(|machine| follow(machine, "storage"));
}

#[test]
fn traffic_page_commands_succeed() {
    alone(|machine| follow(machine, "traffic"));
}

#[test]
fn troubleshooting_page_commands_succeed() {
    alone(|machine| follow(machine, "troubleshooting"));
}

#[test]
fn tutorial_page_commands_succeed() {
    alone(|machine| follow(machine, "tutorial"));
}

/// The knarr command lines in a script.
fn lines(script: &str) -> Vec<String> {
    let joined = script.replace("\\\n", " ");
    let parts = joined.lines().flat_map(|line| {
        let line = line.split("  #").next().unwrap_or_default().to_owned();
        line.split(['|', ';', '&']).map(|part| part.trim().to_owned()).collect::<Vec<_>>()
    });
    let commands = parts.map(|part| part.trim_start_matches("sudo ").to_owned());
    commands.filter(|part| part.starts_with("knarr ")).collect()
}

#[test]
fn documented_commands_that_are_not_run_are_parsed() {
    alone(|machine| {
        isolate_default_dirs(machine);
        let mut count = 0;
        for page in PAGES {
            for line in blocks(page, "sh parsed").iter().flat_map(|block| lines(block)) {
                // `--help` succeeds only if the arguments before it are valid.
                typed(machine, &format!("ssh() {{ echo x; }}; {line} --help")).success();
                count += 1;
            }
        }

        assert!(count > 10, "{count} lines");
        let wrong = typed(machine, "knarr up --no-such-flag --help");
        assert!(!wrong.status.success(), "{wrong}");
    });
}

#[test]
fn every_docs_page_is_listed_and_its_commands_have_a_test() {
    let pages = fs::read_dir(docs()).unwrap().map(|entry| entry.unwrap().path());
    let pages = pages.filter(|path| path.extension().is_some_and(|end| end == "md"));
    for page in pages {
        let name = page.file_stem().unwrap().to_string_lossy().into_owned();
        assert!(PAGES.contains(&&*name), "{name} is not in PAGES");
    }

    let source = include_str!("docs.rs");
    for page in PAGES {
        let has_test = source.contains(&format!("follow(machine, \"{page}\")"));
        assert_eq!(
            has_test,
            !blocks(page, "sh").is_empty(),
            "{page} needs a test, or has none to do"
        );
    }
}

/// Builds the site of the repository at `root`.
fn build_site(root: &Path) -> Outcome {
    let site = tempfile::tempdir().unwrap();
    let script = docs().with_file_name("scripts/build-docs");
    Outcome::of(Command::new(script).arg(site.path()).arg(root))
}

#[test]
fn site_builds_without_broken_links_or_empty_pages() {
    build_site(docs().parent().unwrap()).success();
}

#[test]
fn site_build_rejects_broken_links_and_empty_or_unlisted_pages() {
    let root = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(root.path().join(name), text).unwrap();
    fs::create_dir(root.path().join("docs")).unwrap();
    write("README.md", "# Home\n[a](docs/a.md#title) [b](docs/a.md#gone) [c](gone.md) [d](docs)");
    write("docs/README.md", "## Guides\n- [a](a.md)");
    write("docs/a.md", "# Title");
    write("docs/b.md", "Text");
    let errors = build_site(root.path()).failure();
    assert_eq!(errors, "docs/b.md: not listed in docs/README.md\ndocs/a.md: missing or empty\n");

    write("docs/a.md", "# Title\nText");
    fs::remove_file(root.path().join("docs/b.md")).unwrap();
    let errors = build_site(root.path()).failure();
    let links: Vec<_> = errors.lines().filter_map(|line| line.split("the link ").nth(1)).collect();
    assert_eq!(links, ["docs/a.html#gone", "gone.html", "docs"], "{errors}");
}
