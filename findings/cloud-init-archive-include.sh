#!/bin/bash
# cloud-init 22.4.2 (Debian 12) recognizes an `#include` entry of a cloud-config archive, but does
# not fetch it. The part keeps the type text/x-include-url, for which there is no handler. The same
# text is expanded when it is the whole user-data. A nested archive is not expanded either.
#
# Output with Python 3.11 on x86-64 Linux:
#   include: ['text/x-shellscript']
#   include in an archive: ['text/x-include-url']
#   archive in an archive: ['text/cloud-config-archive']
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq -o APT::Sandbox::User="$(id -un)" cloud-init=22.4.2-1+deb12u4
dpkg-deb --extract cloud-init_*.deb package
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile PyYAML==6.0.2 requests==2.32.3

PYTHONPATH=package/usr/lib/python3/dist-packages venv/bin/python - <<'PYTHON'
import json
from pathlib import Path

from cloudinit.helpers import Paths
from cloudinit.user_data import UserDataProcessor


def archive(text):
    return "#cloud-config-archive\n" + json.dumps([{"content": text}])


script = Path("script").absolute()
script.write_text("#!/bin/sh\n")
include = f"#include\n{script.as_uri()}\n"
for name, text, expected in [
    ("include", include, "text/x-shellscript"),
    ("include in an archive", archive(include), "text/x-include-url"),
    ("archive in an archive", archive(archive("#!/bin/sh\n")), "text/cloud-config-archive"),
]:
    message = UserDataProcessor(Paths({"cloud_dir": "state"})).process(text)
    types = [part.get_content_type() for part in message.get_payload()]
    print(f"{name}: {types}")
    assert types == [expected]
PYTHON
