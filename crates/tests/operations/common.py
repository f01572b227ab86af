"""Running commands, asking over HTTP, and waiting."""

import http.client
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]

#: For all that a test waits for. The machine may be busy.
DEADLINE_SECONDS = 90


def attempt(*command, **options):
    """Runs a command that may fail."""
    words = [str(word) for word in command]
    return subprocess.run(words, capture_output=True, text=True, timeout=2 * DEADLINE_SECONDS, **options)


def run(*command, **options):
    """What a command prints. It must succeed."""
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def get(address, path, seconds=10):
    """The page at `host:port`, or None if the answer is an error or does not come."""
    connection = http.client.HTTPConnection(address, timeout=seconds)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def until(what, ask):
    """Calls `ask` until it returns something true, and returns that."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not (answer := ask()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)
    return answer
