"""The format of upstream's recorded answers, and the comparison with them.

A state is {subject: {field: value}}. A record has a state for each step, stored as its changes:

    == step
    subject
      field<TAB>value
      removed field
    - removed subject
"""

import re
from pathlib import Path

HERE = Path(__file__).parent


def write(path, steps):
    lines, before = [], {}
    for step, state in steps.items():
        lines.append(f"== {step}")
        lines += [f"- {subject}" for subject in sorted(before.keys() - state.keys())]
        for subject, fields in sorted(state.items()):
            if fields == before.get(subject):
                continue
            old = before.get(subject, {})
            lines.append(subject)
            lines += [f"  {field}" for field in sorted(old.keys() - fields.keys())]
            lines += [f"  {k}\t{v}" for k, v in sorted(fields.items()) if v != old.get(k)]
        before = state
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(line + "\n" for line in lines))


def read(path):
    steps, state, fields = {}, {}, {}
    for line in path.read_text().split("\n")[:-1]:
        if line.startswith("== "):
            state = steps[line[3:]] = {subject: dict(old) for subject, old in state.items()}
        elif line.startswith("- "):
            del state[line[2:]]
        elif not line.startswith("  "):
            fields = state.setdefault(line, {})
        elif "\t" in line:
            field, value = line[2:].split("\t", 1)
            fields[field] = value
        else:
            del fields[line[2:]]
    return steps


class Comparison:
    """Compares states, apart from the differences that a file accepts.

    Each line of the file is a comment, or a regular expression that matches the start of
    `SCENARIO SUBJECT FIELD: RECORDED => OBSERVED`. A missing value is `absent`.
    """

    def __init__(self, *accepted):
        lines = [line for name in accepted for line in (HERE / name).read_text().splitlines()]
        self.accepted = [re.compile(line) for line in lines if line and not line.startswith("#")]
        self.used = set()

    def differences(self, scenario, recorded, observed):
        lines = [f"{scenario} {line}" for line in differences(recorded, observed)]
        rejected = [line for line in lines if not any(rule.match(line) for rule in self.accepted)]
        if not rejected:
            self.used.update(rule for rule in self.accepted if any(map(rule.match, lines)))
        return rejected

    def report_unused_rules(self):
        """For a run of all scenarios. A rule about timing may be needed in another run."""
        for rule in self.accepted:
            if rule not in self.used:
                print(f"unused accepted rule: {rule.pattern}")


def differences(recorded, observed):
    for subject in sorted(recorded.keys() | observed.keys()):
        if subject not in observed:
            yield f"{subject}: present => absent"
        elif subject not in recorded:
            yield f"{subject}: absent => present"
        elif (old := recorded[subject]) != (new := observed[subject]):
            for field in sorted(old.keys() | new.keys()):
                if old.get(field) != new.get(field):
                    values = old.get(field, "absent"), new.get(field, "absent")
                    yield f"{subject} {field}: {values[0]} => {values[1]}"
