# Shared functions for the packaging scripts. They build, inspect and run the binary, which may be cross-compiled.
# shellcheck shell=bash

ROOT=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd)
TARGET=$(realpath -m -- "${CARGO_TARGET_DIR:-$ROOT/target}")
readonly ROOT TARGET

# Use the time of the last commit for all file timestamps, so that builds are reproducible.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || echo 0)}

if [[ ${1-} == -* ]]; then
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0"
    [[ $1 == --help || $1 == -h ]] && exit 0 || exit 2
fi

fail() {
    echo "error: $1" >&2
    exit 1
}

# build_static PROCESSOR [OPTION...]: builds the static binary for x86_64 or aarch64, and prints its path. The options
# are passed to Cargo. Only the binary for this machine's processor can be trained, and so optimized from a profile.
build_static() {
    if [[ $1 == "$(uname -m)" ]]; then
        "$ROOT/packaging/build-optimized" "${@:2}"
        return
    fi
    local target=$1-unknown-linux-musl
    # Cargo would rebuild the C libraries, and all crates above them, whenever a commit changes the date.
    env -u SOURCE_DATE_EPOCH CARGO_TARGET_DIR="$TARGET" \
        "$ROOT/packaging/cross" "$target" build --release -p raft "${@:2}" >&2 || exit
    echo "$TARGET/$target/release/raft"
}

# build_for_image PROCESSOR: like build_static, but without the simulator and the subcommands dev, sim and learn.
build_for_image() {
    build_static "$1" --no-default-features
}

# existing BINARY: prints the absolute path of the binary, or fails if it is not an executable file.
existing() {
    [[ -f $1 && -x $1 ]] || fail "$1 is not an executable file; omit the argument to let this script build the binary"
    realpath -- "$1"
}

# processor BINARY: prints x86_64 or aarch64, according to the binary's ELF header.
processor() {
    case $(od -An -j18 -N2 -tx1 -- "$1") in
        ' 3e 00') echo x86_64 ;;
        ' b7 00') echo aarch64 ;;
        *) fail "$1 is not a Linux binary for x86-64 or arm64" ;;
    esac
}

# architecture BINARY: prints amd64 or arm64, which are the names that Debian, Go and container images use.
architecture() {
    processor "$1" | sed 's/x86_64/amd64/; s/aarch64/arm64/'
}

is_static() {
    ! ldd "$1" 2>/dev/null | grep -F '=>' >/dev/null
}

# call BINARY ARGUMENT...: runs the binary, using qemu-user if it is for another CPU architecture.
call() {
    if [[ $(processor "$1") == "$(uname -m)" ]]; then
        "$@"
    else
        "qemu-$(processor "$1")" "$@"
    fi
}

# version BINARY: prints the binary's version, such as 1.2.3.
version() {
    call "$1" --version | cut -d' ' -f2
}
