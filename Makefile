# Short names for scripts/. Each script installs the packages that it needs (scripts/need).
.PHONY: build release install packages packages-check demo demo-check test test-hosts test-interop test-long bench check clean

build:
	scripts/build

release:
	scripts/release

install:
	DESTDIR='$(DESTDIR)' prefix='$(prefix)' sysconfdir='$(sysconfdir)' scripts/install

packages:
	scripts/packages

packages-check:
	tests/packages.sh
	tests/image.sh

demo:
	scripts/demo

demo-check:
	scripts/demo --check

test:
	scripts/test

test-hosts:
	scripts/test --hosts

test-interop:
	scripts/test --interop

test-long:
	scripts/test --long
	tests/packages.sh --rejoin
	tests/packages.sh --minimal
	scripts/suites
	scripts/fuzz

bench:
	scripts/bench

check:
	scripts/check

clean:
	scripts/cargo clean
