//! Tests every command in the documentation. Blocks marked `sh` are run in order on a machine with
//! a running knarr. Blocks marked `sh parsed` need another machine or more time, so they are only
//! parsed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_e2e::{Machine, Outcome, alone};

/// The pages, each with a test of its own below.
const PAGES: [&str; 36] = [
    "../README",
    "add-ons",
    "automatic-certificates",
    "backup",
    "certificates",
    "ci",
    "coming-from",
    "compatibility",
    "compatible-software",
    "dashboard",
    "devices",
    "differences",
    "drop-in",
    "etcd",
    "glossary",
    "high-availability",
    "images",
    "ingress-annotations",
    "install",
    "kubectl",
    "local-development",
    "macos",
    "monitoring",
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
    "windows",
];
/// Pages for contributors.
const INSIDE: [&str; 4] = ["benchmarks", "conformance", "feature-tests", "tour"];

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs")
}

/// A page's code blocks with this language tag.
pub(crate) fn blocks(page: &str, mark: &str) -> Vec<String> {
    let text = fs::read_to_string(docs().join(format!("{page}.md"))).unwrap();
    let (mut blocks, mut open) = (Vec::new(), None::<(bool, String)>);
    for line in text.lines() {
        match (&mut open, line.strip_prefix("```")) {
            (None, Some(of)) => open = Some((of.trim() == mark, String::new())),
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
    let at = |name: &str| machine.path(name).display().to_string();
    let kubectl = machine.kubectl_command("").get_program().to_owned();
    let script = format!(
        "mkdir -p {home} {bin} {lib} {log} {etc} {work}
         mount --bind {lib} /var/lib; mount --bind {log} /var/log
         mount -t overlay etc -o lowerdir=/etc,upperdir={etc},workdir={work} /etc
         ln -s {knarr} {bin}/knarr; ln -s \"$0\" {bin}/kubectl
         printf '#!/bin/sh\\nexec \"$@\"\\n' > {bin}/sudo; chmod +x {bin}/sudo
         cp {busybox} {home}/busybox.tar",
        home = at("home"),
        bin = at("bin"),
        lib = at("lib"),
        log = at("log"),
        etc = at("etc"),
        work = at("etc-work"),
        knarr = machine.binary().display(),
        busybox = machine.archive("busybox").display(),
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
    let images = machine.archive("nginx");
    let begin = format!(
        "knarr up --detach --wait 60s; knarr images import busybox.tar; knarr images import {}",
        images.display()
    );
    typed(machine, &begin).success();
    let told = typed(machine, &blocks(page, "sh").concat());
    machine.note_cgroups();
    typed(machine, "knarr reset --yes").success();
    told.success();
}

#[test]
fn backup_page_commands_succeed() {
    alone(|machine| follow(machine, "backup"));
}

#[test]
fn devices_page_commands_succeed() {
    alone(|machine| follow(machine, "devices"));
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
fn networking_page_commands_succeed() {
    alone(|machine| follow(machine, "networking"));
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

/// The knarr command lines in a script.
fn lines(script: &str) -> Vec<String> {
    let joined = script.replace("\\\n", " ");
    let parts = joined.lines().flat_map(|line| {
        let line = line.split("  #").next().unwrap_or_default().to_owned();
        line.split(['|', ';', '&']).map(|part| part.trim().to_owned()).collect::<Vec<_>>()
    });
    let own = parts.map(|part| part.trim_start_matches("sudo ").to_owned());
    own.filter(|part| part.starts_with("knarr ")).collect()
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
        assert!(PAGES.contains(&&*name) || INSIDE.contains(&&*name), "{name} is on no list");
    }
    let own = include_str!("docs.rs");
    for page in PAGES {
        let has_test = own.contains(&format!("follow(machine, \"{page}\")"));
        assert_eq!(
            has_test,
            !blocks(page, "sh").is_empty(),
            "{page} needs a test, or has none to do"
        );
    }
}
