#!/bin/sh
# Downloads a release of knarr, verifies and installs it, and starts it as a systemd service. Run
# it as root, and again to upgrade. It needs curl, and minisign or OpenSSL 3 for the signature.
#
#   INSTALL_KNARR_URL         base URL; a release's files are in URL/vVERSION/
#   INSTALL_KNARR_VERSION     default: the release that this script came with
#   INSTALL_KNARR_PUBLIC_KEY  minisign public key that must have signed the release;
#                             default: the key of the previous installation
#   INSTALL_KNARR_ROLE        up (control plane and node), server, agent, or none (only install);
#                             default: agent with KNARR_SERVER, else the enabled service, else up
#   KNARR_*                   the service's flags, such as KNARR_SERVER and KNARR_TOKEN; they are
#                             saved in /etc/default/UNIT
#
# The braces make a truncated download a syntax error, so that no part of it runs.
{
set -eu

# The publisher sets the first two in the repository, and scripts/release the third.
default_url=''
default_public_key=''
default_version=''

fail() {
    echo "get.sh: $*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null; }

choose_release() {
    url=${INSTALL_KNARR_URL:-$default_url}
    key=${INSTALL_KNARR_PUBLIC_KEY:-}
    recorded=$prefix/libexec/knarr/release-public-key
    if [ -z "$key" ] && [ -e "$recorded" ]; then
        read -r key <"$recorded" && [ -n "$key" ] ||
            fail "failed to read $recorded; run this as root, or set INSTALL_KNARR_PUBLIC_KEY"
    fi
    key=${key:-$default_public_key}
    version=${INSTALL_KNARR_VERSION:-$default_version}
    version=${version#v}
    case $url in
    https://*) protocols=https ;;
    file://*) protocols='file' ;;
    http://*)
        [ -n "$key" ] || fail "plain HTTP needs INSTALL_KNARR_PUBLIC_KEY; set it, or use HTTPS"
        protocols=http,https
        ;;
    *) fail "set INSTALL_KNARR_URL to the base URL of the releases: https://, http:// or file://" ;;
    esac
    case $version in
    '' | *[!0-9A-Za-z.-]*) fail "set INSTALL_KNARR_VERSION to a version, such as 1.2.3" ;;
    esac
    case $(uname -sm) in
    'Linux x86_64') name=knarr-$version-linux-amd64 ;;
    'Linux aarch64') name=knarr-$version-linux-arm64 ;;
    *) fail "there is no release for $(uname -sm), only for Linux on amd64 and arm64" ;;
    esac
}

check_host() {
    [ "$(id -u)" = 0 ] || fail "run this in a root shell (sudo -i); sudo drops exported variables"
    [ "${prefix#/}" != "$prefix" ] || fail "PREFIX must be an absolute path"
    [ -z "${DESTDIR:-}" ] || fail "DESTDIR is not supported; use install.sh from the tarball"
    for tool in curl sha256sum tar; do has $tool || fail "$tool is missing; install it"; done
    if [ -e /usr/bin/knarr ] &&
        { dpkg-query -S /usr/bin/knarr || rpm -qf /usr/bin/knarr; } >/dev/null 2>&1; then
        fail "a package owns /usr/bin/knarr; upgrade or remove that package instead"
    fi
}

# Collects the KNARR_ variables in the syntax of systemd's EnvironmentFile.
collect_settings() {
    [ -z "${KNARR_TOKEN:+${KNARR_TOKEN_FILE:-}}" ] || fail "set KNARR_TOKEN or KNARR_TOKEN_FILE, not both"
    for variable in $(env | sed -n 's/^\(KNARR_[A-Z0-9_]*\)=.*/\1/p' | sort -u); do
        value=$(printenv "$variable") || continue
        [ "$(printf '%s' "$value" | wc -l)" = 0 ] || fail "$variable contains a line break"
        case $variable=$value in
        KNARR_DATA_DIR=* | KNARR_ROOT_DIR=* | KNARR_NAME=* | KNARR_CONFIG=*)
            fail "other knarr commands would not see $variable; use /etc/knarr/config.yaml"
            ;;
        KNARR_TOKEN_FILE=[!/]*) fail "KNARR_TOKEN_FILE must be an absolute path" ;;
        esac
        settings="$settings$variable=\"$(printf '%s' "$value" | sed 's/[\\"$`]/\\&/g')\"
"
    done
}

# The default role creates a cluster, which is wrong for an agent or a knarr started by hand.
check_unconfigured() {
    remedy='set INSTALL_KNARR_ROLE to up, server, agent or none'
    [ ! -e "$prefix/bin/knarr" ] || fail "knarr is installed, but no service is enabled; $remedy"
    ! grep -qs '^server:' /etc/knarr/config.yaml /etc/knarr/config.yaml.d/*.y*ml ||
        fail "the configuration in /etc/knarr names a server; $remedy"
}

# Sets `units` to the services to start. An upgrade without variables keeps the enabled ones.
choose_units() {
    role=${INSTALL_KNARR_ROLE:-${KNARR_SERVER:+agent}}
    if [ "$role" = none ]; then
        [ -z "$settings" ] || fail "KNARR_ variables have no effect with INSTALL_KNARR_ROLE=none"
        return
    fi
    [ -d /run/systemd/system ] ||
        fail "no systemd runs here; set INSTALL_KNARR_ROLE=none, then run: knarr up --detach"
    enabled=
    for unit in knarr knarr-server knarr-agent; do
        if systemctl --quiet is-enabled $unit 2>/dev/null; then
            enabled="${enabled:+$enabled }$unit"
        fi
    done
    case $role in
    up) units=knarr ;;
    server | agent) units=knarr-$role ;;
    '') units=${enabled:-knarr} ;;
    *) fail "INSTALL_KNARR_ROLE is $role; expected up, server, agent or none" ;;
    esac
    case $units/$enabled in
    knarr/knarr-* | knarr-*/knarr) fail "$units cannot run beside $enabled, which is enabled" ;;
    *' '*/*) [ -z "$settings" ] || fail "$enabled are enabled; select one with INSTALL_KNARR_ROLE" ;;
    esac
    # In both cases the machine would start a cluster of its own instead of joining one.
    [ -z "${KNARR_SERVER:-}" ] || [ "$role" = agent ] ||
        fail "KNARR_SERVER is for an agent; a server joins with KNARR_JOIN"
    [ -z "${KNARR_TOKEN:-}${KNARR_TOKEN_FILE:-}" ] || [ -n "$role$enabled${KNARR_JOIN:-}" ] ||
        fail "a token needs KNARR_SERVER for an agent, or KNARR_JOIN for a server"
    [ -n "$role$enabled" ] || check_unconfigured
}

download() ( # FILE MAX_BYTES
    # Before curl 8.4, --max-filesize has no effect on a response without Content-Length.
    trap '' XFSZ
    ulimit -f $(($2 / 512))
    curl --disable --fail --silent --show-error --location --proto "=$protocols" \
        --connect-timeout 30 --speed-limit 1 --speed-time 60 --max-filesize "$2" \
        --output "$work/$1" "${url%/}/v$version/$1" ||
        fail "failed to download $1 of release $version; nothing was installed"
)

# A minisign key is 2 bytes of algorithm, 8 of key ID and an Ed25519 key. The signature's second
# line has the same prefix and a signature of the file's BLAKE2b-512 hash.
verify_with_openssl() {
    printf '%s\n' "$key" | base64 -d >"$work/key" && [ "$(wc -c <"$work/key")" = 42 ] || return
    { echo MCowBQYDK2VwAyEA | base64 -d && tail -c 32 "$work/key"; } >"$work/key.der" &&
        sed -n 2p "$work/SHA256SUMS.minisig" | base64 -d | tail -c +11 >"$work/signature" &&
        openssl dgst -blake2b512 -binary "$work/SHA256SUMS" >"$work/hash" &&
        openssl pkeyutl -verify -pubin -keyform DER -inkey "$work/key.der" -rawin \
            -in "$work/hash" -sigfile "$work/signature" >/dev/null
}

verify_signature() {
    if has minisign; then
        minisign -V -q -P "$key" -m "$work/SHA256SUMS"
    elif openssl pkeyutl -help 2>&1 | grep -q -e -rawin; then
        verify_with_openssl
    else
        fail "verifying the signature needs minisign or OpenSSL 3; install one of them"
    fi || fail "SHA256SUMS is not signed by the key $key; nothing was installed"
}

download_and_verify() {
    download SHA256SUMS 1048576
    if [ -n "$key" ]; then
        download SHA256SUMS.minisig 16384
        verify_signature
    else
        echo "get.sh: no INSTALL_KNARR_PUBLIC_KEY, so only the checksum is verified" >&2
    fi
    # The name has the version, so another release's signed list does not pass.
    cut -c 67- "$work/SHA256SUMS" | grep -qxF "$name.tar.gz" ||
        fail "SHA256SUMS does not list $name.tar.gz; nothing was installed"
    download "$name.tar.gz" 1073741824
    grep -qxF "$(cd "$work" && sha256sum "$name.tar.gz")" "$work/SHA256SUMS" ||
        fail "$name.tar.gz does not match its checksum in SHA256SUMS; nothing was installed"
}

# Replaces the given variables in a file, and keeps its other lines. The file may hold a token.
save_settings() { # FILE
    mkdir -p "${1%/*}"
    rm -f "$1.new"
    # knarr refuses a token together with a token file, so each replaces the other.
    names=$(printf '%s' "$settings" | sed -E 's/^(KNARR_TOKEN)(_FILE)?=/\1(_FILE)?=/; s|=.*|=/d|; s|^|/^|')
    (umask 077 && if [ -e "$1" ]; then sed -E "$names" "$1"; fi >"$1.new")
    [ -z "$(tail -c 1 "$1.new")" ] || echo >>"$1.new"
    printf '%s' "$settings" >>"$1.new"
    if cmp -s "$1.new" "$1"; then verb=start; else verb=restart; fi
    mv "$1.new" "$1"
}

# Saves the default of a flag of `knarr upgrade`. The URL may have a password.
record() { # FLAG VALUE
    (umask 022 && mkdir -p "$prefix/libexec/knarr")
    (umask 077 && printf '%s\n' "$2" >"$prefix/libexec/knarr/$1.new")
    mv "$prefix/libexec/knarr/$1.new" "$prefix/libexec/knarr/$1"
}

start() { # UNIT
    verb=start
    [ -z "$settings" ] || save_settings "/etc/default/$1"
    systemctl --quiet enable "$1"
    # A service waits for its server, or for quorum, without limit.
    timeout 300 systemctl $verb "$1" ||
        fail "knarr is installed, but $1 is not ready; see: journalctl -u $1"
    echo "Started the service $1."
}

settings='' units='' prefix=${PREFIX:-/usr/local}
[ $# = 0 ] || fail "unexpected argument $1; the first lines of this script list its variables"
choose_release
check_host
collect_settings
choose_units
# install.sh runs the new binary, and /tmp may be mounted noexec.
mkdir -p "$prefix"
work=$(mktemp -d "$prefix/.knarr-download.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
download_and_verify
tar -xzf "$work/$name.tar.gz" -C "$work"
(umask 022 && "$work/$name/install.sh" --no-hints)
record release-url "$url"
[ -z "$key" ] || record release-public-key "$key"
echo "Installed knarr $version in $prefix/bin."
for unit in $units; do start "$unit"; done
case $units in
knarr | knarr-server*) echo "To get the credentials for kubectl: sudo knarr kubeconfig" ;;
esac
}
