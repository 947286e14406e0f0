#!/usr/bin/env bash
# The LTO setting that scripts/build passes to Cargo. Needs a mount namespace of its own.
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

echo 'MemTotal: 16000000 kB' >meminfo
mount --bind meminfo /proc/meminfo
expect fat
CARGO_PROFILE_RELEASE_LTO=thin expect thin
CARGO_PROFILE_RELEASE_LTO=thin expect fat --reproducible
CARGO_BUILD_TARGET=aarch64-unknown-linux-gnu expect fat
echo 'MemTotal: 8000000 kB' >meminfo
CARGO_BUILD_TARGET=x86_64-unknown-linux-gnu expect fat
CARGO_BUILD_TARGET=aarch64-unknown-linux-gnu expect thin
echo 'MemTotal: 4000000 kB' >meminfo
expect thin
expect fat --reproducible
