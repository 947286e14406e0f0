# Reproducible archives and OCI layouts, for scripts/package and scripts/release.
# shellcheck shell=bash

# The order of globs and of sort.
export LC_ALL=C
# Options in these would change the archives.
unset GZIP TAR_OPTIONS

# archive DIR FILE...: prints a tar archive with a fixed order, owner and time.
archive() {
    tar --format=gnu --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
        -c -C "$@"
}

# blob LAYOUT TYPE: stores standard input, and sets `digest` and `descriptor`.
blob() {
    cat >"$1/blob"
    digest=$(sha256sum <"$1/blob" | cut -d ' ' -f 1)
    descriptor="\"mediaType\": \"application/vnd.oci.image.$2\", \"digest\": \"sha256:$digest\",
        \"size\": $(stat -c %s "$1/blob")"
    mv "$1/blob" "$1/blobs/sha256/$digest"
}

# tag_image LAYOUT VERSION: names the last blob knarr:VERSION.
tag_image() {
    cat >"$1/index.json" <<EOF
{"schemaVersion": 2, "manifests": [{$descriptor, "annotations": {
 "io.containerd.image.name": "docker.io/library/knarr:$2",
 "org.opencontainers.image.ref.name": "$2"}}]}
EOF
    echo '{"imageLayoutVersion": "1.0.0"}' >"$1/oci-layout"
}
