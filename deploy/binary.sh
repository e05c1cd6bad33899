#!/usr/bin/env bash
# Inspects and runs a binary of either architecture, for the scripts that package it.

shopt -s inherit_errexit
# The output of readelf is translated.
export LC_ALL=C

fail() {
    echo "$*" >&2
    exit 2
}

architecture_of() {
    case $(readelf --file-header "$1") in
    *X86-64*) echo x86_64 ;;
    *AArch64*) echo aarch64 ;;
    *) uname -m ;;
    esac
}

# Prints the oldest glibc that can load the binary, and nothing for a static one.
glibc_of() {
    readelf --version-info "$1" | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -V | tail -1
}

# Sets the array `launcher` to the command that runs the binary on this machine.
set_launcher() {
    local architecture
    architecture=$(architecture_of "$1")
    launcher=("$1")
    [ "$architecture" = "$(uname -m)" ] ||
        launcher=("qemu-$architecture" -L "${QEMU_LD_PREFIX:-/usr/$architecture-linux-gnu}" "$1")
}

version_of() {
    set_launcher "$1"
    "${launcher[@]}" --version | cut -d' ' -f2 || fail "cannot run ${launcher[*]}"
}
