#!/usr/bin/env bash
# Compiles and packages the working tree twice, in different directories and with different Cargo
# homes. Needs the network, for the crates and glibc's source.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
commit_working_tree checkout
git clone --quiet checkout another/directory
home=${CARGO_HOME:-$HOME/.cargo}
mkdir cargo-home
[ ! -e "$home/config.toml" ] || cp "$home/config.toml" cargo-home/
first=$(checkout/scripts/release --arch amd64)
second=$(CARGO_HOME=$PWD/cargo-home TZ=Asia/Tokyo another/directory/scripts/release --arch amd64 \
    --profile "$first/$name.profdata")
diff -r "$first" "$second"
tar -xzf "$first/$name.tar.gz"
refused '' grep -aFo -e "$PWD" -e "$home/" "$name/knarr"
