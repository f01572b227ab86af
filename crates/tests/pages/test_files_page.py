"""The page for files on port 6006. One cluster serves all checks, because starting it takes longer than they do."""

import hashlib
import hmac
import io
import os
import re
import subprocess
import time
import wave
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote
from urllib.request import Request, urlopen

from conftest import DEADLINE_SECONDS, PROGRAMS
from playwright.sync_api import expect

HOSTILE_NAMES = ["a b+c%20#?&=.txt", '"it\'s" (*)!', "Grüße 🐟", "<img src=x onerror=alert(1)>", " two  spaces", ".."]

DROP = """([name, text, type]) => {
    const dataTransfer = new DataTransfer();
    dataTransfer.items.add(new File([text], name, { type }));
    document.body.dispatchEvent(new DragEvent("drop", { dataTransfer, bubbles: true, cancelable: true }));
}"""

# The page gets the answer to its next request with this word only when `late()` is called.
HOLD_BACK = """(word) => {
    const { open } = XMLHttpRequest.prototype;
    window.late = null;
    XMLHttpRequest.prototype.open = function (method, address) {
        open.call(this, method, address);
        if (!address.includes(word)) return;
        XMLHttpRequest.prototype.open = open;
        this.onload = () => ([window.late, this.onloadend] = [this.onloadend, null]);
    };
}"""


def curl(*words):
    command = ["curl", "--silent", "--noproxy", "*", "--max-time", str(DEADLINE_SECONDS), *words]
    return subprocess.run(command, capture_output=True, check=True).stdout


class Visitor:
    """Somebody who uses the page of node 1."""

    def __init__(self, cluster, page):
        self.cluster, self.page, self.origin = cluster, page, f"http://{cluster.network}.1:6006"
        self.questions, self.agrees = [], True
        page.on("dialog", self.answer)

    def answer(self, dialog):
        self.questions.append(dialog.message)
        dialog.accept() if self.agrees else dialog.dismiss()

    def defish(self, *words):
        command = [PROGRAMS / "defish", *words, "--endpoints", f"{self.cluster.network}.1"]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_SECONDS).stdout

    def new_key(self, *words):
        return re.findall("=(.*)", self.defish("keys", "create", *words))

    def type_key(self, key, secret):
        self.page.get_by_label("AWS_ACCESS_KEY_ID").fill(key)
        self.page.get_by_label("AWS_SECRET_ACCESS_KEY").fill(secret)
        self.page.keyboard.press("Enter")

    def change_key(self, *words):
        self.press("Sign out")
        expect(self.page.get_by_label("AWS_ACCESS_KEY_ID")).to_be_visible()
        self.page.wait_for_load_state()
        assert self.page.evaluate("sessionStorage.length + localStorage.length + document.cookie.length") == 0
        self.type_key(*self.new_key(*words))
        expect(self.page.locator("#who")).to_contain_text(words[0])

    def press(self, name, role="button"):
        self.page.get_by_role(role, name=name, exact=True).press("Enter")

    def open(self, folder):
        self.page.goto(f"{self.origin}/#{quote(folder)}")
        expect(self.page.locator("#trail")).to_have_text(f"Buckets{folder}")

    def sees(self, *names):
        expect(self.page.locator("#names td:first-child")).to_have_text(list(names))

    def reads(self, text):
        expect(self.page.locator("#message")).to_contain_text(text)

    def drop(self, name, text, kind="text/plain", outcome="stored."):
        lines = self.page.locator("#sent p")
        before = lines.count()
        self.page.evaluate(DROP, [name, text, kind])
        expect(lines).to_have_count(before + 1)
        expect(lines.first).to_have_text(f"{name}: {outcome}")

    def share(self, name):
        self.press(name)
        self.page.get_by_text("Share for a day").click()
        expect(self.page.locator("#address")).to_have_value(re.compile("X-Amz-Expires=86400"))
        address = self.page.locator("#address").input_value()
        self.press("Close")
        return address

    def presign(self, method, path, seconds=900, **params):
        """An address that is signed with the visitor's key, for what the page does not offer."""
        script = "async (words) => (await import('/_page/s3.js')).presign(...words)"
        return self.page.evaluate(script, [method, path, params, seconds])


def test_files(cluster, page):
    cluster.run("up", 3, "--serve", "defish")
    visitor = Visitor(cluster, page)
    page.goto(visitor.origin)
    for check in [
        hashes_are_those_of_python,
        a_wrong_key_is_explained,
        clients_of_s3_get_no_page,
        a_file_is_dropped_shared_fetched_and_deleted,
        a_chosen_file_is_downloaded_and_has_holders,
        hostile_names_stay_text,
        dots_and_slashes_name_no_other_file,
        a_new_folder_has_a_name_that_a_disk_can_have,
        a_file_that_was_replaced_is_shown_as_it_is_now,
        a_late_answer_does_not_replace_a_newer_one,
        a_long_folder_has_pages,
        stored_files_run_no_script,
        pictures_show_and_sound_plays,
        a_wrong_clock_is_explained,
        an_upload_that_stands_still_is_given_up,
        a_reader_of_one_bucket_cannot_write_or_look_elsewhere,
        the_error_of_a_proxy_leaves_the_outcome_open,
        a_node_that_hangs_is_not_shown_as_healthy,
        a_node_that_is_gone_is_explained,
    ]:
        check(visitor, page)


def hashes_are_those_of_python(visitor, page):
    # The padding changes at 55 and 56 bytes of each block of 64. A key of HMAC is hashed from 65 bytes on.
    messages = [bytes((200 + 7 * place) % 256 for place in range(length)) for length in [*range(194), 5000]]
    script = """async (messages) => {
        const { sha256, hmac } = await import("/_page/sha256.js");
        return messages.map((bytes) => [sha256(bytes), hmac(bytes, bytes)]);
    }"""
    for message, (digest, mac) in zip(messages, page.evaluate(script, [list(it) for it in messages]), strict=True):
        assert bytes(digest) == hashlib.sha256(message).digest(), len(message)
        assert bytes(mac) == hmac.digest(message, message, "sha256"), len(message)


def a_wrong_key_is_explained(visitor, page):
    key, secret = visitor.new_key("anna", "--role", "admin")
    visitor.type_key("NOBODY", secret)
    visitor.reads("There is no key with this ID")
    visitor.type_key(key, "wrong")
    visitor.reads("The secret does not belong")
    assert page.evaluate("sessionStorage.length") == 0
    visitor.type_key(key, secret)
    visitor.sees("Nothing is here yet.")


def clients_of_s3_get_no_page(visitor, page):
    html, key = ["--header", "Accept: text/html"], page.evaluate("`${sessionStorage.id}:${sessionStorage.secret}`")
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", key, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    for words in [[visitor.origin], [*html, visitor.presign("GET", "")], [*html, *signed, visitor.origin]]:
        assert b"<ListAllMyBucketsResult" in curl(*words), words
    assert b"AccessDenied" in curl(f"{visitor.origin}/_page/about")


def a_file_is_dropped_shared_fetched_and_deleted(visitor, page):
    for name in ["private", "photos"]:
        visitor.open("")
        page.get_by_label("New name").fill(name)
        visitor.press("Make bucket")
        expect(page.locator("#trail")).to_have_text(f"Buckets{name}/")
    visitor.drop("note.txt", "first")
    address = visitor.share("note.txt")
    assert curl(address) == b"first"

    visitor.agrees = False
    visitor.drop("note.txt", "second", outcome="not sent, the old file stays.")
    visitor.press("note.txt")
    visitor.press("Delete")
    visitor.press("Close")
    assert (len(visitor.questions), curl(address)) == (2, b"first")

    visitor.agrees = True
    visitor.drop("note.txt", "third")
    assert curl(address) == b"third"

    # Somebody else writes the file after the page has shown it.
    visitor.press("note.txt")
    curl("-X", "PUT", "--data", "fourth", visitor.presign("PUT", "photos/note.txt"))
    visitor.press("Delete")
    visitor.reads("Somebody else has just changed this file")
    assert curl(address) == b"fourth"

    page.reload()
    visitor.press("note.txt")
    visitor.press("Delete")
    visitor.sees("Nothing is here yet.")
    assert b"NoSuchKey" in curl(address)


def a_chosen_file_is_downloaded_and_has_holders(visitor, page):
    content = os.urandom(3 << 20)
    page.get_by_label("choose them").set_input_files({"name": "a film.bin", "mimeType": "", "buffer": content})
    visitor.sees("a film.bin")
    assert page.locator("#progress").evaluate("it => [it.value, it.max]") == [len(content)] * 2
    visitor.press("a film.bin")
    expect(page.locator("#file-facts")).to_contain_text(re.compile(r"^3.0 MiB.* Held by node-\d, node-\d"))
    with page.expect_download() as download:
        visitor.press("Download")
    assert (download.value.suggested_filename, download.value.path().read_bytes()) == ("a film.bin", content)
    visitor.press("Close")
    expect(page.locator("#health")).to_contain_text("Files in all buckets: 1 (3.0 MiB)")


def hostile_names_stay_text(visitor, page):
    folder = "".join(HOSTILE_NAMES)
    page.get_by_label("New name").fill(folder)
    visitor.press("Make folder")
    visitor.sees("Nothing is here yet.")
    for name in HOSTILE_NAMES:
        visitor.drop(name, name)
        assert curl(visitor.share(name)) == name.encode()
    assert page.locator("img").count() == 0
    page.reload()
    visitor.sees(*sorted(HOSTILE_NAMES))
    page.go_back()
    visitor.sees(f"{folder}/", "a film.bin")
    visitor.press(f"{folder}/", role="link")
    visitor.sees(*sorted(HOSTILE_NAMES))


def dots_and_slashes_name_no_other_file(visitor, page):
    visitor.open("private/")
    visitor.drop("x", "the real one")
    real = visitor.share("x")
    for folder in ["private/a/../", "private/./", "private//", "photos/../private/"]:
        visitor.open(folder)
        visitor.drop("x", folder)
        assert curl(visitor.share("x")) == folder.encode()
        visitor.press("x")
        visitor.press("Delete")
        visitor.sees("Nothing is here yet.")
        assert curl(real) == b"the real one"


def a_new_folder_has_a_name_that_a_disk_can_have(visitor, page):
    visitor.open("photos/")
    for name in ["..", "a//b", "/"]:
        page.get_by_label("New name").fill(name)
        visitor.press("Make folder")
        visitor.reads("Nothing was made")
    page.get_by_label("New name").fill("/a/b/")
    visitor.press("Make folder")
    expect(page.locator("#trail")).to_have_text("Bucketsphotos/a/b/")


def a_file_that_was_replaced_is_shown_as_it_is_now(visitor, page):
    visitor.open("photos/a/b/")
    visitor.drop("x", "long" * 500)
    visitor.sees("x")
    curl("-X", "PUT", "--data", "tiny", visitor.presign("PUT", "photos/a/b/x"))
    visitor.press("x")
    expect(page.locator("#file-facts")).to_contain_text(re.compile(r"^4 B, written .*20\d\d.* Held by all nodes"))
    visitor.press("Close")


def a_late_answer_does_not_replace_a_newer_one(visitor, page):
    page.evaluate(HOLD_BACK, "list-type")
    visitor.open("photos/a/c/")
    page.wait_for_function("() => late !== null")
    visitor.drop("first", "text")
    visitor.drop("second", "text")
    visitor.sees("first", "second")
    page.evaluate("late()")
    visitor.sees("first", "second")
    page.evaluate(HOLD_BACK, "first")
    visitor.press("first")
    page.wait_for_function("() => late !== null")
    visitor.press("second")
    expect(page.locator("#file-name")).to_have_text("photos/a/c/second")
    page.evaluate("late()")
    expect(page.locator("#file-name")).to_have_text("photos/a/c/second")
    visitor.press("Close")


def a_long_folder_has_pages(visitor, page):
    names = [f"{number:04} +%?#" for number in range(1001)]
    script = """async (names) => {
        const { presign } = await import("/_page/s3.js");
        return names.map((name) => presign("PUT", `photos/many/${name}`));
    }"""
    requests = [Request(address, b"", method="PUT") for address in page.evaluate(script, names)]
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda request: urlopen(request, timeout=DEADLINE_SECONDS).close(), requests))
    visitor.open("photos/many/")
    for first in range(0, 1000, 200):
        visitor.sees(*names[first : first + 200], "Next page →")
        visitor.press("Next page →", role="link")
    visitor.sees(names[-1])


def stored_files_run_no_script(visitor, page):
    script = "<script>document.documentElement.setAttribute('stolen', sessionStorage.secret)</script>"
    picture = f'<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7"><text>shown</text>{script}</svg>'
    for name, kind, text in [
        ("a.html", "text/html", f"<p>shown</p>{script}"),
        ("a.svg", "image/svg+xml", picture),
        ("a.txt", "text/plain", "shown"),
    ]:
        visitor.open("photos/active/")
        visitor.drop(name, text, kind)
        # In the tab that has the key.
        answer = page.goto(visitor.share(name))
        expect(page.get_by_text("shown")).to_be_attached()
        assert page.evaluate("[document.documentElement.getAttribute('stolen'), origin]") == [None, "null"]
        assert answer.headers["x-content-type-options"] == "nosniff"
    # Of two types, the node sees the first and the browser takes the last.
    visitor.open("photos/active/")
    page.goto(visitor.presign("GET", "photos/active/a.html", **{"response-content-type": "video/mp4, text/html"}))
    expect(page.get_by_text("shown")).to_be_visible()
    assert page.locator("html").get_attribute("stolen") is None


def pictures_show_and_sound_plays(visitor, page):
    sound = io.BytesIO()
    with wave.open(sound, "wb") as writer:
        writer.setparams((1, 1, 8000, 0, "NONE", ""))
        writer.writeframes(bytes(2 * 8000))
    for name, kind, content, element, measure, value in [
        ("a.png", "image/png", page.screenshot(caret="initial"), "img", "naturalWidth", page.viewport_size["width"]),
        ("a.wav", "audio/wav", sound.getvalue(), "video", "duration", 2),
    ]:
        visitor.open("photos/active/")
        page.get_by_label("choose them").set_input_files({"name": name, "mimeType": kind, "buffer": content})
        page.goto(visitor.share(name))
        expect(page.locator(element)).to_have_js_property(measure, value)
    visitor.open("photos/")


def a_wrong_clock_is_explained(visitor, page):
    for hours in [-1, 1]:
        page.clock.set_system_time(time.time() + hours * 3600)
        page.reload()
        visitor.reads("Your clock and that of the node differ")
    page.clock.set_system_time(time.time())


def an_upload_that_stands_still_is_given_up(visitor, page):
    page.reload()
    visitor.open("photos/")
    page.route("**/photos/stalled?*", lambda route: None if route.request.method == "PUT" else route.continue_())
    with page.expect_request(lambda request: request.method == "PUT"):
        page.evaluate(DROP, ["stalled", "x" * 1_000_000, ""])
    page.clock.fast_forward("01:31")
    expect(page.locator("#sent p").first).to_contain_text("stalled: The node does not answer")
    page.unroute_all()
    page.clock.set_system_time(time.time())
    visitor.drop("stalled", "again")


def a_reader_of_one_bucket_cannot_write_or_look_elsewhere(visitor, page):
    visitor.change_key("ben", "--role", "reader", "--bucket", "private")
    visitor.open("")
    visitor.sees("private")
    visitor.press("private", role="link")
    assert curl(visitor.share("x")) == b"the real one"
    expect(page.locator(".writes:visible")).to_have_count(0)
    page.evaluate(DROP, ["y", "text", ""])
    visitor.reads("Your key does not allow this")
    # The node refuses, and not only the page.
    for method in ["PUT", "DELETE"]:
        assert b"AccessDenied" in curl("-X", method, "--data", "", visitor.presign(method, "private/x"))
    assert b"AccessDenied" in curl(visitor.presign("GET", "_page/about", bucket="photos", key="a film.bin"))
    assert b'"health":null' in curl(visitor.presign("GET", "_page/about"))
    for path in ["private/x", "_page/about"]:
        assert b"a week at most" in curl(visitor.presign("GET", path, seconds=8 * 24 * 3600))
    visitor.open("photos/")
    visitor.reads("Your key does not allow this")


def the_error_of_a_proxy_leaves_the_outcome_open(visitor, page):
    page.route("**/*X-Amz-Signature*", lambda route: route.fulfill(status=504, body="Gateway Timeout"))
    visitor.press("Buckets", role="link")
    visitor.reads("whether your last change was made")
    page.unroute_all()
    visitor.open("private/")
    expect(page.locator("#message")).not_to_contain_text("does not answer")


def a_node_that_hangs_is_not_shown_as_healthy(visitor, page):
    expect(page.locator("#health")).not_to_contain_text("Not known")
    visitor.cluster.run("pause", 1)
    expect(page.locator("#health")).to_contain_text("Not known")


def a_node_that_is_gone_is_explained(visitor, page):
    visitor.cluster.run("kill", 1)
    visitor.press("Buckets", role="link")
    visitor.reads("The node does not answer")
    expect(page.locator("#health")).to_contain_text("Not known")
