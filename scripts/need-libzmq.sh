#!/bin/sh
# Makes sure that a C compiler and libzmq's headers are there, since github.com/pebbe/zmq4
# builds with them. On Debian and Ubuntu they are installed; elsewhere this says what to
# install.
set -eu

have() { command -v "${CC:-gcc}" >/dev/null 2>&1 && pkg-config --exists libzmq 2>/dev/null; }

have && exit 0
"$(dirname "$0")/apt-install.sh" "github.com/pebbe/zmq4" gcc libc6-dev libzmq3-dev pkg-config || [ $? = 3 ]
have && exit 0
cat >&2 <<'TEXT'
kvctrl needs a C compiler and the libzmq headers, and the automatic installation failed. Install them and try again:
  Debian, Ubuntu apt-get install gcc libc6-dev libzmq3-dev pkg-config
  Fedora, RHEL   dnf install gcc zeromq-devel pkgconf
  Arch           pacman -S gcc zeromq pkgconf
  Alpine         apk add gcc musl-dev zeromq-dev pkgconf
  macOS          brew install zeromq pkg-config
TEXT
exit 1
