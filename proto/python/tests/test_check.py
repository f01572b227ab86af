"""The examples keep the contract of state machines, as far as `raft-client check` can see."""

import subprocess
import sys

import pytest
from conftest import EXAMPLES, PROGRAMS, line_program

JOBS = """
["push", "sweep the floor"]
["push", "wash the car"]
["push", 5]
["take", "anna"]
["take", "bert"]
["take", "anna"]
["done", 1, "anna"]
["done", 2, "anna"]
["push", "feed the cat"]
["no such command"]
"""

SEATS = """
["book", 1, "anna"]
["book", 2, "bert"]
["book", 1, "bert"]
["cancel", 1, "bert"]
["cancel", 1, "anna"]
["book", 501, "anna"]
["book", 1, "carla"]
["cancel", 2, "bert"]
"""


VOTES = """
anna
bert
anna
a name that is too long, because it has more characters than the hundred that a name in this poll may have
"""


@pytest.mark.parametrize(
    ("program", "commands", "query"),
    [("jobs.py", JOBS, '["count"]'), ("seats.py", SEATS, '["sold"]'), ("votes.js", VOTES, "anna")],
)
def test_examples_pass(program, commands, query, tmp_path):
    file = tmp_path / "commands.txt"
    file.write_text(commands)
    serve = [sys.executable, str(EXAMPLES / program)] if program.endswith(".py") else line_program(program)
    options = ["--commands", file, "--query", query, "--before", " ".join(serve)]
    words = [PROGRAMS / "raft-client", "check", *options, "--", *serve]
    checked = subprocess.run(words, capture_output=True, text=True, timeout=600)
    assert checked.returncode == 0, checked.stdout + checked.stderr
