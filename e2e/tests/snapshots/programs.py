"""Programs that write to volumes and record what they have acknowledged, and checks of their data.

    programs.py write PROGRAM     writes until it is killed; /acks/PROGRAM has the last number
    programs.py check PROGRAM N   checks the data, which must hold the writes up to N
    programs.py write-or-check PROGRAM
                                  writes at its first start; later it checks the data, and puts
                                  the last number that it has found into /acks/PROGRAM.found

Each program has the volume /data/PROGRAM. Two of them also use /data/second.
"""

import itertools
import mmap
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

PAGES = 2048
SQLITE = "/data/sqlite/db"
PGDATA = "/data/postgres/db"


def wait_for(is_ready: Callable[[], bool]) -> None:
    while not is_ready():
        time.sleep(0.02)


def mapped_pages() -> list[tuple[mmap.mmap, int]]:
    pages = []
    for path in "/data/mapped/pages", "/data/second/pages":
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
        os.ftruncate(descriptor, PAGES * mmap.PAGESIZE)
        mapping = mmap.mmap(descriptor, 0)
        pages += [(mapping, page * mmap.PAGESIZE) for page in range(PAGES)]
    return pages


def write_mapped() -> Iterator[int]:
    pages = mapped_pages()
    for number in itertools.count(1):
        for mapping, offset in pages:
            mapping[offset : offset + 8] = number.to_bytes(8, "little")
        yield number


def check_mapped() -> int:
    numbers = [int.from_bytes(mapping[at : at + 8], "little") for mapping, at in mapped_pages()]
    assert numbers == sorted(numbers, reverse=True), "a page is newer than one before it"
    assert numbers[0] - numbers[-1] <= 1, "the pages are of several rounds"
    return numbers[-1]


def write_sqlite() -> Iterator[int]:
    db = sqlite3.connect(SQLITE)
    db.executescript(
        "pragma journal_mode=wal; pragma wal_autocheckpoint=50;"
        "create table t (slot integer primary key, n, pad); create index i on t (pad)"
    )
    for number in itertools.count(1):
        with db:
            db.execute("replace into t values (? % 5000, ?, randomblob(500))", (number, number))
        yield number


def check_sqlite() -> int:
    db = sqlite3.connect(SQLITE)
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    count, first, last = db.execute("select count(*), min(n), max(n) from t").fetchone()
    assert count == min(last, 5000) == last - first + 1, "rows are missing"
    return int(last)


def redis() -> Callable[[str], str]:
    """Starts the server, which rewrites its log all the time."""
    options = "--appendonly yes --appendfsync always --auto-aof-rewrite-min-size 64kb"
    command = f"redis-server --dir /data/redis --port 0 --unixsocket /tmp/redis {options}"
    server = subprocess.Popen(command.split(), stdout=subprocess.DEVNULL)
    client = socket.socket(socket.AF_UNIX)
    wait_for(lambda: server.poll() is not None or client.connect_ex("/tmp/redis") == 0)
    replies = client.makefile()

    def call(line: str) -> str:
        client.sendall(f"{line}\r\n".encode())
        return replies.readline().strip()

    wait_for(lambda: call("PING") == "+PONG")
    return call


def write_redis() -> Iterator[int]:
    call = redis()
    for number in itertools.count(1):
        call(f"SET key{number % 100} {'x' * 1000}")
        yield int(call("INCR n")[1:])


def check_redis() -> int:
    manifest = "/data/redis/appendonlydir/appendonly.aof.manifest"
    subprocess.run(["redis-check-aof", manifest], check=True)
    return int(redis()("INCRBY n 0")[1:])


def postgres(command: str) -> str:
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE).stdout.decode()


def start_postgres() -> None:
    os.environ["PATH"] += ":" + str(max(Path("/usr/lib/postgresql").glob("*/bin")))
    os.environ.update(PGDATA=PGDATA, PGHOST="/tmp", PGDATABASE="postgres")
    if not Path(PGDATA).exists():
        postgres("initdb --no-sync --data-checksums --waldir /data/second/wal --wal-segsize 1")

    # Its processes were in another container.
    Path(PGDATA, "postmaster.pid").unlink(missing_ok=True)
    options = "-k /tmp -h '' -c shared_buffers=1MB -c max_wal_size=8MB -c min_wal_size=2MB"
    postgres(f'pg_ctl start --log /tmp/log -o "{options}" || {{ cat /tmp/log >&2; false; }}')


def write_postgres() -> Iterator[int]:
    start_postgres()
    postgres("pgbench -qi && psql -c 'create table t (n int primary key)'")
    subprocess.Popen("pgbench -n -c 2 -R 200 -T 100000".split())

    psql = subprocess.Popen(["psql"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert psql.stdin and psql.stdout
    for number in itertools.count(1):
        print(f"insert into t values ({number});", file=psql.stdin, flush=True)
        assert psql.stdout.readline() == "INSERT 0 1\n"
        yield number


def check_postgres() -> int:
    start_postgres()
    postgres("pg_amcheck --install-missing --heapallindexed")
    balance = "(select sum(abalance) from pgbench_accounts) = sum(delta) from pgbench_history"
    assert postgres(f"psql -Atc 'select {balance}'") == "t\n", "a transaction is partial"

    count, last = postgres("psql -Atc 'select count(*), max(n) from t'").split("|")
    assert int(count) == int(last), "rows are missing"
    return int(last)


PROGRAMS: dict[str, tuple[Callable[[], Iterator[int]], Callable[[], int]]] = {
    "mapped": (write_mapped, check_mapped),
    "sqlite": (write_sqlite, check_sqlite),
    "redis": (write_redis, check_redis),
    "postgres": (write_postgres, check_postgres),
}


def publish(name: str, number: int) -> None:
    Path(f"/acks/{name}.new").write_text(str(number))
    os.replace(f"/acks/{name}.new", f"/acks/{name}")


def main(verb: str, program: str, acknowledged: str = "0") -> None:
    write, check = PROGRAMS[program]
    if verb == "check":
        found = check()
        assert found >= int(acknowledged), f"it has {found} of {acknowledged} writes"
        return

    if verb == "write-or-check" and Path(f"/acks/{program}").exists():
        publish(f"{program}.found", check())
        signal.pause()

    for number in write():
        publish(program, number)
        time.sleep(0.002)


main(*sys.argv[1:])
