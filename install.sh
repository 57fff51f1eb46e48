#!/bin/sh
# Installs a release of nodectl: downloads the tarball for this machine, verifies it, and unpacks it.
# Usage: install.sh [--prefix DIR] BASE_URL
# BASE_URL is the directory with the release's SHA256SUMS and tarballs. The prefix is /usr/local.
set -eu

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

usage() {
    echo "usage: install.sh [--prefix DIR] BASE_URL    (the directory with a release's SHA256SUMS)" >&2
    exit "$1"
}

has() { command -v "$1" >/dev/null; }

read_arguments() {
    prefix=/usr/local base=
    while [ $# -gt 0 ]; do
        case $1 in
        --prefix) [ $# -gt 1 ] || usage 2; prefix=$2; shift ;;
        --prefix=*) prefix=${1#*=} ;;
        -h | --help) usage 0 ;;
        https://* | http://*) [ -z "$base" ] || usage 2; base=${1%/} ;;
        *) usage 2 ;;
        esac
        shift
    done
    if [ -z "$base" ] || [ -z "$prefix" ]; then usage 2; fi
}

platform() {
    case "$(uname -s) $(uname -m)" in
    "Linux x86_64") echo linux-amd64 ;;
    "Linux aarch64" | "Linux arm64") echo linux-arm64 ;;
    "Darwin arm64") echo darwin-arm64 ;;
    *) fail "nodectl has no release for $(uname -s) on $(uname -m)" ;;
    esac
}

download() {
    if has curl; then
        # A redirect must not lead from HTTPS to HTTP.
        curl -fsSL --retry 3 --proto-redir "=https,${base%%:*}" -o "$work/$1" "$base/$1"
    elif has wget; then
        wget -q -O "$work/$1" "$base/$1"
    else
        fail "neither curl nor wget is installed"
    fi || fail "could not download $base/$1"
}

sha256() {
    if has sha256sum; then sha256sum <"$1"; else shasum -a 256 <"$1"; fi | cut -d' ' -f1
}

# Sets $release to the unpacked directory.
fetch_release() {
    platform=$(platform)
    download SHA256SUMS
    line=$(tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]nodectl-[0-9A-Za-z.+-]+-$platform\.tar\.gz\$") ||
        fail "$base/SHA256SUMS lists no tarball for $platform"
    [ "$(echo "$line" | wc -l)" -eq 1 ] || fail "$base/SHA256SUMS lists several tarballs for $platform"

    tarball=${line##*[ *]}
    download "$tarball"
    [ "$(sha256 "$work/$tarball")" = "${line%% *}" ] ||
        fail "$tarball does not match its checksum; nothing was installed"

    tar -xzf "$work/$tarball" -C "$work"
    release=$work/${tarball%.tar.gz}
    [ -f "$release/nodectl" ] || fail "$tarball has no nodectl in it"
}

install_release() {
    sudo=
    if ! mkdir -p "$prefix/bin" "$prefix/share/man/man1" 2>/dev/null ||
        [ ! -w "$prefix/bin" ] || [ ! -w "$prefix/share/man/man1" ]; then
        has sudo || fail "cannot write to $prefix: run this as root, or use --prefix \$HOME/.local"
        sudo=sudo
        $sudo mkdir -p "$prefix/bin" "$prefix/share/man/man1"
    fi

    # A rename replaces even a running program, and only once the new one has been seen to start.
    staged=$prefix/bin/.nodectl.$$
    if ! $sudo install -m 755 "$release/nodectl" "$staged" || ! version=$("$staged" --version); then
        $sudo rm -f "$staged"
        fail "could not install and run $tarball; nothing was changed"
    fi
    $sudo mv -f "$staged" "$prefix/bin/nodectl"
    [ ! -d "$release/man1" ] || $sudo install -m 644 "$release"/man1/* "$prefix/share/man/man1"
}

main() {
    read_arguments "$@"
    case $base in http://*) echo "warning: over plain HTTP, the checksum detects damage but not tampering" >&2 ;; esac

    umask 022
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_release
    install_release

    echo "installed $version as $prefix/bin/nodectl"
    found=$(command -v nodectl || true)
    [ "$found" = "$prefix/bin/nodectl" ] || echo "note: your PATH leads to ${found:-no nodectl}; put $prefix/bin first in it"
}

# Nothing runs before this line, so a script that was cut short in a pipe does nothing.
main "$@"
