# Short names for scripts/. Each script installs the packages that it needs (scripts/need).
.PHONY: build release dist dist-check install packages packages-check demo demo-check demo-versions test test-gate test-hosts test-interop test-long bench book check clean

build:
	scripts/build

release:
	scripts/release

dist:
	scripts/dist

dist-check:
	tests/dist.sh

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

demo-versions:
	for version in 13 14 15 16 17 18; do PGVERSION=$$version scripts/demo --check || exit; done

test:
	scripts/test

test-gate:
	scripts/test --gate

test-hosts:
	scripts/test --hosts

test-interop:
	scripts/test --interop

test-long:
	scripts/test-long

bench:
	scripts/bench

book:
	scripts/book

check:
	scripts/check

clean:
	scripts/cargo clean
