"""A machine that starts a cluster of its own from the host image."""

import json
import ssl
from urllib.request import Request, urlopen

import pytest

from blank import IMAGE, SETTINGS, BlankMachine
from fleet import Fleet
from machine import run, wait_for


@pytest.fixture(scope="module")
def fleet():
    with Fleet("new-cluster") as fleet:
        stick = fleet.work / "stick.img"
        # There is no context file yet.
        run(f"{fleet.work}/usr/bin/novacron host image {IMAGE}/novacron-host.img {stick} --new-cluster {SETTINGS}")
        fleet.boot("trixie", BlankMachine, stick=stick)
        yield fleet


def test_the_screen_shows_a_password_until_the_first_login(fleet):
    [host] = fleet.hosts
    password = host.shown(r"User: owner +Password: (\w+)")[1]
    host.monitor(f"hostfwd_add lan tcp:{host.address}:7411-:7411")
    request = Request(f"https://{host.address}:7411/api/v1/auth/login", headers={"Content-Type": "application/json"},
                      data=json.dumps({"user": "owner", "password": password}).encode())
    urlopen(request, context=ssl._create_unverified_context()).close()
    assert "connected" in host.run("novacron host list")
    wait_for("the password to go", lambda: host.run("! grep Password /run/issue.d/novacron.issue && echo gone"))
