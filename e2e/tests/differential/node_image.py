"""Adds a USER, a VOLUME, a STOPSIGNAL and a file capability to the busybox image.

usage: node_image.py BUSYBOX_ARCHIVE NEW_ARCHIVE
"""

import hashlib
import io
import json
import struct
import sys
import tarfile

from node_cases import CONFIGURED_IMAGE

CAP_NET_BIND_SERVICE = 10
# `struct vfs_cap_data` of revision 2, with the effective flag.
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << CAP_NET_BIND_SERVICE, 0, 0, 0)


def add(tar, name, content=None, mode=0o755, owner=0, pax_headers=None):
    """Adds a file, or a directory if there is no content."""
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
    entry.size, entry.mode, entry.uid, entry.gid = len(content or b""), mode, owner, owner
    entry.pax_headers = pax_headers or {}
    tar.addfile(entry, io.BytesIO(content or b""))


def layer():
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar, open("/bin/busybox", "rb") as busybox:
        for directory in "opt", "opt/capable", "v":
            add(tar, directory)
        capability = {"SCHILY.xattr.security.capability": CAPABILITY.decode()}
        add(tar, "opt/capable/cat", busybox.read(), pax_headers=capability)
        add(tar, "v/data", mode=0o750, owner=33)
        add(tar, "v/data/seed", b"from the image", mode=0o640, owner=33)
    return buffer.getvalue()


def main(source, target):
    with tarfile.open(source) as tar:
        files = {entry.name: tar.extractfile(entry).read() for entry in tar if entry.isfile()}

    def load(descriptor):
        return json.loads(files["blobs/" + descriptor["digest"].replace(":", "/")])

    def store(content):
        digest = hashlib.sha256(content).hexdigest()
        files[f"blobs/sha256/{digest}"] = content
        return {"digest": f"sha256:{digest}", "size": len(content)}

    index = json.loads(files["index.json"])
    [entry] = index["manifests"]
    manifest = load(entry)
    config, added = load(manifest["config"]), store(layer())
    config["config"] |= {"User": "www-data", "StopSignal": "SIGUSR1", "WorkingDir": "/v/data"}
    config["config"] |= {"Volumes": {"/v/data": {}, "/v/new": {}}}
    config["rootfs"]["diff_ids"].append(added["digest"])
    manifest["layers"].append({"mediaType": "application/vnd.oci.image.layer.v1.tar", **added})
    manifest["config"] |= store(json.dumps(config).encode())
    entry |= store(json.dumps(manifest).encode())
    entry["annotations"] = dict.fromkeys(entry["annotations"], CONFIGURED_IMAGE)
    files["index.json"] = json.dumps(index).encode()
    with tarfile.open(target, "w") as tar:
        for name, content in files.items():
            add(tar, name, content, mode=0o644)


if __name__ == "__main__":
    main(*sys.argv[1:])
