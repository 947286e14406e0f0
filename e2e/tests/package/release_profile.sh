#!/usr/bin/env bash
# The profile of scripts/release, with stand-ins for the scripts that record it and compile.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
prepare_stand_ins
cat >checkout/scripts/record-profile <<'SH'
#!/bin/sh
[ "$1" = --check ] || echo recorded >"$1"
SH
cat >checkout/scripts/build <<SH
#!/bin/sh
[ -z "\$FAILS" ] && cp "\${KNARR_PGO:-/dev/null}" "$PWD/used" && echo "$PWD/stand-in"
SH
git -C checkout -c user.name=test -c user.email= -c commit.gpgsign=false -c gc.auto=0 \
    commit --quiet --all -m 'stand-ins'
make_stand_in stand-in amd64
release() { checkout/scripts/release --arch amd64 --out out "$@"; }
published=out/v$version/$name.profdata

FAILS=yes refused "$name.profdata; remove" release packages
diff <(echo recorded) checkout/target/release.*/amd64/out/*.profdata

release packages
diff <(echo recorded) used
cmp used "$published"

release --no-profile packages
[[ ! -s used && ! -e $published ]]

echo given >given
touch "out/v$version/knarr-$version-source.tar.gz"
release --profile given packages index
cmp given used
cmp given "$published"
grep -q " $name.profdata$" "out/v$version/SHA256SUMS"

refused 'need the step packages' release --profile given index
