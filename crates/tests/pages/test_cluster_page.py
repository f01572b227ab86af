"""The page that each node serves on port 6004."""

import re

from playwright.sync_api import expect

HOSTILE = "<img src=x onerror=alert(1)>"


def url(cluster, node):
    return f"http://{cluster.network}.{node}:6004/"


def state_of(page, node):
    return page.locator("#nodes tr", has_text=f"node-{node}")


def leader_of(cluster):
    return int(cluster.run("client", "leader").strip().removeprefix("node-"))


def send(page, button, text):
    page.get_by_label("Entry or query").fill(text)
    page.get_by_role("button", name=button).click()


def test_the_page_follows_an_entry_an_election_and_the_death_of_its_own_node(cluster, page):
    cluster.run("up", 3)
    leader = leader_of(cluster)
    follower, third = leader % 3 + 1, (leader + 1) % 3 + 1
    hosts = set()
    page.on("request", lambda request: hosts.add(request.url.split("/")[2]))
    page.goto(url(cluster, follower))
    expect(page.locator("#summary")).to_contain_text("OK: 3 of 3")
    expect(page.locator("#ring .leader")).to_contain_text(f"node-{leader}")
    expect(page.locator("#events")).to_contain_text(re.compile(r"node-[23] \(\w+\) votes from now on"))

    send(page, "Write", f"PUT pizza {HOSTILE}")
    expect(page.locator("#story")).to_contain_text(f"node-{follower} answers the client")
    expect(page.locator("#story")).to_contain_text(
        re.compile(f"passed on.*µsnode-{leader} has it on its disk.*committed")
    )
    send(page, "Query", "GET pizza")
    expect(page.locator("#answer")).to_contain_text(HOSTILE)
    assert page.locator("img").count() == 0

    cluster.run("kill", leader)
    expect(state_of(page, leader)).to_contain_text("is dead")
    expect(page.locator("#ring .leader")).to_contain_text(re.compile(f"node-[{follower}{third}]"))
    new_leader = leader_of(cluster)
    expect(page.locator("#summary")).to_contain_text(f"node-{leader} does not answer: start it again")
    expect(page.locator("#events")).to_contain_text(f"node-{new_leader} has won the election")
    # Only another node has seen this.
    expect(page.locator("#events")).to_contain_text(re.compile(f"node-{third} (votes for|asks for votes)"))
    assert hosts == {f"{cluster.network}.{follower}:6004"}

    cluster.run("kill", follower)
    page.get_by_role("link", name=f"node-{third}").click()
    expect(page.locator("#summary")).to_contain_text("DOWN: 1 of 3")
    send(page, "Write", "PUT pizza none")
    expect(page.locator("#answer")).to_contain_text(re.compile("Nothing was written|may have been written"))


def test_a_reader_sees_all_and_writes_nothing_and_no_other_page_gets_in(cluster, page):
    cluster.environment["LEEKY_LOCAL_ROLE"] = "reader"
    cluster.run("up", 3, "--secure")
    credentials = "--credentials", cluster.folder / "node-1" / "data"
    other = leader_of(cluster) % 3 + 1
    page.goto(url(cluster, 1))
    expect(page.locator("#summary")).to_contain_text("OK: 3 of 3")
    cluster.run("client", *credentials, "transfer", f"node-{other}")
    expect(page.locator("#events")).to_contain_text(f"hands the leadership over to node-{other}")
    send(page, "Write", "PUT pizza cheddar")
    expect(page.locator("#answer")).to_contain_text(re.compile("Nothing was written.*takes the role writer"))

    # The port for metrics is another origin, and no policy keeps its pages from sending.
    page.goto(f"http://{cluster.network}.1:6003/livez")
    with page.expect_response("**/v1/query") as answer:
        page.evaluate(
            "to => void fetch(to, {method: 'POST', body: 'GET a', mode: 'no-cors'})", url(cluster, 1) + "v1/query"
        )
    assert answer.value.status == 403
