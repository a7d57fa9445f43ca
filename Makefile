# Shortcuts for the scripts in .ci/, compat/ and bench/. CONTRIBUTING.md explains when to run each one.

CHECK = matrix
ARGS =

.PHONY: help check test ci compat bench protobuf

help:
	@echo 'make check    formatting, clippy, API documentation, links and script lints; no root, installs nothing'
	@echo 'make test     the quick tests, which need only Rust'
	@echo 'make ci       everything that must pass before a merge; needs root, and installs what is missing'
	@echo 'make compat   compares raft with a real etcd; CHECK=NAME runs another check from compat/run --help'
	@echo 'make bench    benchmarks raft against etcd for about half an hour, and prints the results'
	@echo 'make protobuf regenerates the Rust code after a change to a .proto file'
	@echo
	@echo 'ARGS passes options to the script, for example: make ci ARGS="--only docs"'

check:
	.ci/check $(ARGS)

test:
	cargo test --workspace $(ARGS)

ci:
	.ci/run $(ARGS)

compat:
	cargo build
	compat/run $(CHECK) $(ARGS)

bench:
	bench/etcd --no-store $(ARGS)

protobuf:
	cargo run -p raftwright-testkit --features protobuf --bin protobuf
