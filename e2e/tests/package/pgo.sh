#!/usr/bin/env bash
# scripts/record-profile and KNARR_PGO, on a small workspace that has knarr's profiles.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
unset CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL

# crate NAME FILE [DEPENDENCY] <CODE
crate() {
    mkdir -p "first/$1/src"
    printf '[package]\nname = "%s"\nversion = "1.0.0"\nedition = "2024"\n[dependencies]\n%s\n' \
        "$1" "${3:-}" >"first/$1/Cargo.toml"
    cat >"first/$1/src/$2"
}
crate knarr-scheduler-core lib.rs <<'RUST'
#[inline(never)]
pub fn trained(rounds: u64) -> u64 {
    (0..rounds).map(std::hint::black_box).sum()
}

#[inline(never)]
pub fn untrained() -> u64 {
    std::process::id().into()
}

// As in nix: a function that knarr does not call, and a symbol that the static glibc lacks.
unsafe extern "C" {
    #[link_name = "cfgetispeed@GLIBC_2.2.5"]
    fn speed(terminal: *const u8) -> u32;
}
#[inline(never)]
pub fn unused(terminal: *const u8) -> u32 {
    unsafe { speed(terminal) }
}
RUST
crate knarr main.rs 'knarr-scheduler-core.path = "../knarr-scheduler-core"' <<'RUST'
fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("server") => println!("{}", knarr_scheduler_core::trained(1_000_000)),
        Some(_) => println!("{}", knarr_scheduler_core::untrained()),
        None => {}
    }
}
RUST
crate xtask main.rs <<'RUST'
fn main() {
    let flag = |name| std::env::args().skip_while(|word| word != name).nth(1).unwrap();
    let result = std::env::var("RESULT").unwrap_or("complete".into());
    std::fs::write(flag("--json"), format!(r#"{{"result": "{result}"}}"#)).unwrap();
    let role = std::env::var_os("IS_KILLED").is_none().then_some("server");
    assert!(std::process::Command::new(flag("--knarr")).args(role).status().unwrap().success());
}
RUST
printf '[workspace]\nresolver = "3"\nmembers = ["knarr", "xtask"]\n' >first/Cargo.toml
sed -n '/^\[profile/,$p' "$repository/Cargo.toml" >>first/Cargo.toml
cp -r "$repository"/{scripts,.cargo} first/
(cd first && cargo generate-lockfile --quiet --offline)
cp -r first second

KNARR_PROFILE_MEMORY_GB=9999 refused 'needs 9999 GB' first/scripts/record-profile --check
export KNARR_PROFILE_MEMORY_GB=0
RESULT='time limit' refused 'did not complete' first/scripts/record-profile profile
IS_KILLED=yes refused 'the server has written no profile' first/scripts/record-profile profile
[ ! -e profile ]

first/scripts/record-profile profile
grep -aq 7trained profile
refused '' grep -aq 9untrained profile

# The compiler has found the function in the profile, with one call for each training run.
export KNARR_COMMIT=0 SOURCE_DATE_EPOCH=0
first=$(KNARR_PGO=profile first/scripts/build --reproducible)
bitcode=$(find first/target -name 'libknarr_scheduler_core-*.rlib')
ar x "$bitcode"
"$(rustc --print target-libdir)/../bin/llvm-dis" ./*.rcgu.o -o module.ll
grep -q '"function_entry_count", i64 2}' module.ll
[ "$("$first" server)" = 499999500000 ]

cp profile 'another name'
cmp "$first" "$(KNARR_PGO='another name' second/scripts/build --reproducible)"
KNARR_PGO=missing refused 'No such file' first/scripts/build
