#!/usr/bin/env bash
# scripts/build --quick on a small workspace that has knarr's profiles.
set -euo pipefail
source=$(dirname "$0")/../../..
unset CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL

# crate DIRECTORY FILE CODE [DEPENDENCY]
crate() {
    mkdir -p "$1/src"
    printf '[package]\nname = "%s"\nversion = "1.0.0"\nedition = "2024"\n[dependencies]\n%s\n' \
        "${1##*/}" "${4:-}" >"$1/Cargo.toml"
    echo "$3" >"$1/src/$2"
}
crate vendor/dependency lib.rs ''
echo '{"files": {}}' >vendor/dependency/.cargo-checksum.json
crate library lib.rs '' 'dependency = "1"'
crate xtask main.rs 'fn main() {}'
crate knarr main.rs 'fn main() { println!("{}", option_env!("KNARR_COMMIT").unwrap_or("none")) }' \
    'library = { path = "../library" }'
mkdir .cargo
printf '[source]\ncrates-io.replace-with = "here"\nhere.directory = "vendor"\n' >.cargo/config.toml
printf '[workspace]\nresolver = "3"\nmembers = ["knarr", "xtask"]\nexclude = ["vendor"]\n' >Cargo.toml
sed -n '/^\[profile/,$p' "$source/Cargo.toml" >>Cargo.toml
cp -r "$source/scripts" .
git init --quiet
git -c user.name=test -c user.email=test@localhost commit --quiet --allow-empty --message first

binary=$(scripts/build --quick 2>first)
diff <("$binary") <(git rev-parse --short=12 HEAD)
if readelf --program-headers "$binary" | grep INTERP; then exit 1; fi
"$(dirname "$binary")/xtask"
grep -E '^ ?[0-9]{2} % after ' first
grep -E '^100 % after [0-9]+:[0-9]{2} \(1 of 1 dependencies, 3 of 3 crates of knarr\)$' first

# The first step of scripts/test finds every library built.
cargo build --workspace --bins --message-format json >messages
grep -q '"kind":\["lib"\].*"fresh":true' messages
if grep '"kind":\["lib"\].*"fresh":false' messages; then exit 1; fi
diff <("$binary") <(git rev-parse --short=12 HEAD)

echo 'fn broken(' >library/src/lib.rs
if scripts/build --quick 2>second; then exit 1; fi
grep -q 'unclosed delimiter' second
