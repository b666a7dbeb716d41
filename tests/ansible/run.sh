#!/usr/bin/env bash
# Installs Ansible and the containers' root file system into TARGET_DIR/tools, lints the playbook, and runs trial.py with
# the packages in TARGET_DIR/deb. Run as root.
#
# Usage: tests/ansible/run.sh TARGET_DIR
#
# The playbook runs over SSH against containers with systemd. It installs three directors, grows to five, replaces all
# with three others, and upgrades those to the same programs with a higher package version. A PostgreSQL transaction and
# 200 idle connections must survive, and each second run must change nothing. Ansible comes from PyPI, and the test
# needs 4 GB of disk.
set -euo pipefail
target=$(realpath "${1:?usage: tests/ansible/run.sh TARGET_DIR}")
tools=$target/tools/ansible
cd "$(dirname "$0")"
# pip selects the latest releases that this Python supports.
packages=('ansible-core>=2.19' 'ansible-lint>=27.1')

if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
    python3 -m venv "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check "${packages[@]}"
    echo "${packages[*]}" >"$tools/installed"
fi
export PATH=$tools/bin:$PATH ANSIBLE_HOME=$tools/home LC_ALL=C.UTF-8

ANSIBLE_INVENTORY=../../deploy/ansible/example.ini ansible-lint --offline -q ../../deploy/ansible/holdfast.yml
./root.sh "$target/tools/ansible-root"
exec python3 -B trial.py "$target/tools/ansible-root" "$target/deb"
