#!/bin/bash
# setup.sh build|demo|test|bench|vm: installs what is missing of the system packages that
# building needs, or also the demo, or also the tests; with bench, also the peers that
# benchmarks compare with; with vm, also what boots whole systems. Does nothing, and needs
# no network, where all are there.
set -euo pipefail

# Daemons and file system tools are not in every user's path.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
need=()
want() { # want PACKAGE COMMAND-OR-FILE
	command -v "$2" >/dev/null 2>&1 || [ -e "$2" ] || need+=("$1")
}
build() {
	want gcc gcc
	want libc6-dev /usr/include/stdlib.h
	want pkg-config pkg-config
	want libseccomp-dev /usr/include/seccomp.h
}
demo() {
	build
	want curl curl
	want haproxy haproxy
	want docker-cli docker
	want busybox-static /bin/busybox
	want redis-tools redis-check-rdb
	compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || need+=(postgresql)
}
tests() {
	demo
	want dnsutils dig
	want iproute2 ip
	want git git
	want openssh-client ssh-add
	want bup bup
	want python3 python3
	want python3-docker /usr/lib/python3/dist-packages/docker
	want skopeo skopeo
	want docker-registry docker-registry
	want procps ps
	want e2fsprogs mkfs.ext4
	want fuse-overlayfs fuse-overlayfs
	want pigz pigz
	want isal igzip
}
case ${1:-} in
build) build ;;
demo) demo ;;
test) tests ;;
bench)
	tests
	want docker.io dockerd
	want python3-pytest /usr/lib/python3/dist-packages/pytest
	want python3-pytest-timeout /usr/lib/python3/dist-packages/pytest_timeout.py
	want python3-paramiko /usr/lib/python3/dist-packages/paramiko
	want dnsmasq-base dnsmasq
	want iptables iptables
	want debootstrap debootstrap
	want util-linux nsenter
	;;
vm)
	tests
	want debootstrap debootstrap
	want debian-archive-keyring /usr/share/keyrings/debian-archive-keyring.gpg
	want qemu-system-x86 qemu-system-x86_64
	want qemu-utils qemu-img
	;;
*) echo "usage: setup.sh build|demo|test|bench|vm" >&2; exit 2 ;;
esac

[ ${#need[@]} -eq 0 ] && exit 0
echo "missing: ${need[*]}"
command -v apt-get >/dev/null || { echo "This isn't Debian or Ubuntu: please install what these packages hold." >&2; exit 1; }

asroot() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
asroot apt-get update -qq
# Newer releases have Docker's client without the engine.
if [[ " ${need[*]} " == *" docker-cli "* ]] && [ -z "$(apt-cache search --names-only '^docker-cli$')" ]; then
	need=("${need[@]/#docker-cli/docker.io}")
fi

# Only the programs are wanted: no engine, proxy or database of theirs starts now or with
# this host. Services that were there before stay as they are.
enabled() { ! command -v systemctl >/dev/null || systemctl list-unit-files --type=service,socket --state=enabled --no-legend | awk '{ print $1 }' | sort; }
policy=/usr/sbin/policy-rc.d
before=$(enabled)
finish() {
	[ -z "${made:-}" ] || asroot rm -f $policy
	new=$(comm -13 <(echo "$before") <(enabled))
	[ -z "$new" ] || asroot systemctl --quiet disable $new
}
trap finish EXIT
if [ ! -e $policy ]; then
	made=1
	printf '#!/bin/sh\nexit 101\n' | asroot install -m 755 /dev/stdin $policy
fi
asroot env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "${need[@]}"
