# Functions about a built program, which may be for another processor. The other scripts in this folder read this file.
# shellcheck shell=bash

ROOT=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd)
TARGET=$(realpath -m -- "${CARGO_TARGET_DIR:-$ROOT/target}")
readonly ROOT TARGET

# Files have the time of the last commit, so that the same program gives the same bytes.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || echo 0)}

if [[ ${1-} == -* ]]; then
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0"
    [[ $1 == --help || $1 == -h ]] && exit 0 || exit 2
fi

fail() {
    echo "error: $1" >&2
    exit 1
}

# build_static PROCESSOR: builds the static program for x86_64 or aarch64, and prints its path.
build_static() {
    local target=$1-unknown-linux-musl
    CARGO_TARGET_DIR=$TARGET "$ROOT/packaging/cross" "$target" build --release -p raftwright-bin >&2 || exit
    echo "$TARGET/$target/release/raft"
}

# existing PROGRAM: prints the full path of a program.
existing() {
    [[ -f $1 && -x $1 ]] || fail "there is no program $1; without arguments, this script builds it"
    realpath -- "$1"
}

# processor PROGRAM: prints x86_64 or aarch64, from the header of the file.
processor() {
    case $(od -An -j18 -N2 -tx1 -- "$1") in
        ' 3e 00') echo x86_64 ;;
        ' b7 00') echo aarch64 ;;
        *) fail "$1 is no Linux program for x86-64 or arm64" ;;
    esac
}

# architecture PROGRAM: the same, in the words of Debian, Go and container images.
architecture() {
    processor "$1" | sed 's/x86_64/amd64/; s/aarch64/arm64/'
}

is_static() {
    ! ldd "$1" 2>/dev/null | grep -F '=>' >/dev/null
}

# call PROGRAM ARGUMENT...: runs it, with qemu-user if it is for another processor.
call() {
    if [[ $(processor "$1") == "$(uname -m)" ]]; then
        "$@"
    else
        "qemu-$(processor "$1")" "$@"
    fi
}

# version PROGRAM: the second word of "raft 1.2.3".
version() {
    call "$1" --version | cut -d' ' -f2
}
