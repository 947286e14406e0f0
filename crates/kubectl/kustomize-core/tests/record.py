#!/usr/bin/env python3
"""Records the results in cases/*.txt from upstream: record.py KUBECTL FILE...

A case is `=== TITLE`, its files (`--- file PATH`), `--- run DIRECTORY [FLAG...]`, and the recorded
`--- stdout` and `--- stderr`. The files are shown as if they were in /k.
"""

import pathlib
import re
import subprocess
import sys
import tempfile


def record(kubectl, case):
    case, arguments = re.match(r"(?s)(.*?^--- run (.*?)\n)", case, re.M).groups()
    with tempfile.TemporaryDirectory() as temporary:
        root = pathlib.Path(temporary).resolve()
        for name, text in re.findall(r"(?ms)^--- file (.*?)\n(.*?)(?=^--- (?:file|run) )", case):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        command = [kubectl, "kustomize", *arguments.split()]
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    # Log lines lose their prefix, and the flag parser's warnings are not this crate's.
    errors = re.sub(r"(?m)^(\d{4}/\S+ \S+ |[IW]\d{4} .*?\] |Flag --.*\n)", "", result.stderr)
    return f"{case}--- stdout\n{result.stdout}--- stderr\n{errors.replace(str(root), '/k')}"


for path in map(pathlib.Path, sys.argv[2:]):
    cases = re.split(r"(?m)^(?==== )", path.read_text())[1:]
    path.write_text("".join(record(sys.argv[1], case) for case in cases))
