#!/usr/bin/env bash
# Writes release.pub, SHA256SUMS and SHA256SUMS.minisig for the tarball $1, and copies get.sh.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
make_key release
env -C "$(dirname "$1")" sha256sum "$name.tar.gz" >SHA256SUMS
minisign -S -s release.key -m SHA256SUMS
cp "$repository/scripts/packaging/get.sh" .
