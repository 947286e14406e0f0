"""Makes a stand-in for the image postgres:17 from one with Debian's PostgreSQL.

postgres_image.py BASE.tar OUT.tar
"""

import io
import json
import sys
import tarfile

ENTRYPOINT = """
chown postgres "$PGDATA"; chmod 700 "$PGDATA"
as_postgres="setpriv --reuid postgres --regid postgres --init-groups"
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    $as_postgres initdb --pwfile /tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
mkdir -p /run/postgresql; chown postgres /run/postgresql
exec $as_postgres postgres -h '*'
"""


def main(base: str, out: str) -> None:
    with tarfile.open(base) as source, tarfile.open(out, "w") as image:
        layer = source.getmember("layer.tar")
        image.addfile(layer, source.extractfile(layer))
        original = source.extractfile("config.json")
        assert original

        config = json.load(original)
        config["config"] = {
            "Env": ["PATH=/usr/lib/postgresql/17/bin:/usr/bin", "PGDATA=/var/lib/postgresql/data"],
            "Entrypoint": ["sh", "-ec", ENTRYPOINT],
            "StopSignal": "SIGINT",
        }
        manifest = [{"Config": "config.json", "RepoTags": ["postgres:17"], "Layers": ["layer.tar"]}]
        for name, value in ("config.json", config), ("manifest.json", manifest):
            data = json.dumps(value).encode()
            member = tarfile.TarInfo(name)
            member.size = len(data)
            image.addfile(member, io.BytesIO(data))


main(*sys.argv[1:])
