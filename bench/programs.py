"""Builds the binaries that a benchmark needs, before any measurement starts."""

import json
import os
import subprocess

import machine


def made(folder, verb, *words, target=machine.TARGET):
    """Builds one binary with cargo in release mode, and returns its path."""
    command = ["cargo", verb, "--locked", "--release", *words, "--message-format", "json"]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target)}
    done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        raise machine.Failed(f"{' '.join(command)} failed")
    messages = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    found = [message["executable"] for message in messages if message.get("executable")]
    if not found:
        raise machine.Failed(f"{' '.join(command)} made no program")
    return found[-1]


def shipped():
    """Builds the optimized binary that the image contains, and returns its path."""
    command = [machine.ROOT / "packaging/build-optimized", "--no-default-features"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        raise machine.Failed("packaging/build-optimized failed")
    return done.stdout.strip()


def of_compat(name):
    """Builds one of the Go programs in compat/go/cmd, and returns its path."""
    program = machine.TARGET / "compat/bin" / name
    machine.run(["go", "build", "-o", program, f"./cmd/{name}"], 1800, cwd=machine.ROOT / "compat/go")
    return program
