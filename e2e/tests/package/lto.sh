#!/usr/bin/env bash
# The LTO setting that scripts/build passes to Cargo.
set -euo pipefail
build=$(dirname "$0")/../../../scripts/build
mkdir bin
cat >bin/cargo <<'SH'
#!/bin/sh
echo "lto=$CARGO_PROFILE_RELEASE_LTO"
exit 1
SH
chmod +x bin/cargo
export PATH=$PWD/bin:$PATH CARGO_TARGET_DIR=$PWD/target KNARR_COMMIT=0 SOURCE_DATE_EPOCH=0
unset CARGO_PROFILE_RELEASE_LTO
expect() { diff <(echo "lto=$1") <("$build" "${@:2}" 2>&1 | grep '^lto='); }

expect ""
expect fat --reproducible
CARGO_PROFILE_RELEASE_LTO=thin expect thin
CARGO_PROFILE_RELEASE_LTO=thin expect fat --reproducible
