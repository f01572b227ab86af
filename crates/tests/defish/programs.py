"""Uses the file store with programs that know nothing of it: aws, s3cmd, rclone and restic.

Takes what to do, and the address of S3 on a node; the key comes from the environment. `files` copies a tree with three of them,
`webdav` uses rclone's copy through its WebDAV server, and `backup` makes a backup of the tree. `restore` reads that again, also from a
cluster that has lost a node."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import urllib.request

what, address = sys.argv[1:]
host = address.split("//")[1]
tree = pathlib.Path("tree")
# The rclone of Debian refuses to start with it.
os.environ.pop("AWS_CA_BUNDLE", None)
settings = {
    "AWS_ENDPOINT_URL": address,
    "AWS_DEFAULT_REGION": "us-east-1",
    "RCLONE_CONFIG_STORE_TYPE": "s3",
    "RCLONE_CONFIG_STORE_PROVIDER": "Other",
    "RCLONE_CONFIG_STORE_ENV_AUTH": "true",
    "RCLONE_CONFIG_STORE_ENDPOINT": address,
    "RESTIC_REPOSITORY": f"s3:{address}/backups",
    "RESTIC_PASSWORD": "me",
}


def run(line):
    done = subprocess.run(line.split(), env={**os.environ, **settings}, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def same(copy):
    """The copy has every file of the tree, and shall not be found by the next program."""
    for file in tree.rglob("*"):
        if file.is_file():
            assert (copy / file.relative_to(tree)).read_bytes() == file.read_bytes(), file
    shutil.rmtree(copy)


def files():
    (tree / "deep/er").mkdir(parents=True)
    (tree / "empty").write_bytes(b"")
    (tree / "small & <ü>").write_text("Grüße")
    (tree / "deep/er/large").write_bytes(os.urandom(20 << 20))
    run("aws s3 mb s3://aws")
    run("aws s3 cp --recursive tree s3://aws/tree")
    assert run("aws s3 sync tree s3://aws/tree") == ""
    run("aws s3 cp --recursive s3://aws/tree copy")
    same(pathlib.Path("copy"))
    run("aws s3 rb --force s3://aws")
    s3cmd = f"s3cmd --config=/dev/null --no-ssl --host={host} --host-bucket={host}"
    run(f"{s3cmd} mb s3://s3cmd")
    run(f"{s3cmd} sync tree/ s3://s3cmd/tree/")
    run(f"{s3cmd} info s3://s3cmd/tree/empty")
    run(f"{s3cmd} --signature-v2 put tree/empty s3://s3cmd/old")
    run(f"{s3cmd} sync s3://s3cmd/tree/ copy/")
    same(pathlib.Path("copy"))
    run(f"{s3cmd} rb --recursive --force s3://s3cmd")
    run("rclone copy tree store:rclone/tree")
    run("rclone check --download tree store:rclone/tree")
    run("rclone touch --timestamp 2020-01-02T03:04:05 store:rclone/tree/deep/er/large")
    assert "2020-01-02 03:04:05" in run("rclone lsl store:rclone/tree/deep")
    run("rclone moveto store:rclone/tree store:rclone/moved")
    run("rclone copy store:rclone/moved copy")
    same(pathlib.Path("copy"))


def webdav():
    # It writes its address when it listens. `timeout` ends it if this script cannot.
    serve = "timeout 120 rclone serve webdav --addr 127.0.0.1:0 store:rclone/moved"
    with subprocess.Popen(serve.split(), env={**os.environ, **settings}, stderr=subprocess.PIPE, text=True) as server:
        try:
            started = (re.search(r"http://127\.0\.0\.1:\d+", line) for line in server.stderr)
            served = next(filter(None, started))[0]

            def ask(method, name, data=None, **headers):
                request = urllib.request.Request(f"{served}/{name}", data, headers, method=method)
                return urllib.request.urlopen(request, timeout=60).read()

            assert b"/deep/er/large" in ask("PROPFIND", "deep/er", Depth="1")
            assert ask("GET", "deep/er/large", Range="bytes=9000000-9000099") == (tree / "deep/er/large").read_bytes()[9000000:9000100]
            ask("PUT", "new", b"by WebDAV")
            ask("MOVE", "new", Destination=f"{served}/deep/renamed")
            ask("DELETE", "empty")
        finally:
            server.terminate()
    assert run("rclone cat store:rclone/moved/deep/renamed") == "by WebDAV"
    assert sorted(run("rclone lsf store:rclone/moved").splitlines()) == ["deep/", "small & <ü>"]


def backup():
    run("restic init")
    run("restic backup tree")


def restore():
    run("restic check --read-data")
    run("restic restore latest --target copy")
    same(pathlib.Path("copy/tree"))


{"files": files, "webdav": webdav, "backup": backup, "restore": restore}[what]()
