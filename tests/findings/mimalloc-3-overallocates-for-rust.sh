#!/usr/bin/env bash
# mimalloc 3.3.2 as the global allocator in Rust (crates mimalloc 0.1.52, libmimalloc-sys 0.1.49): a request for 80
# bytes allocates 96, and one for 160 allocates 192. The crate passes the alignment with every request. Version 3
# assumes that a block is aligned, even to 8 bytes, only if its size is a power of two; for other sizes it takes a
# slower path and allocates a larger block. Version 2.3.2 (feature `v2`) and version 3's own `mi_malloc` allocate 80 and
# 160 bytes. Also reported in github.com/purpleprotocol/mimalloc_rust, pull request 170.
#
# Observed: block sizes for requests of 64, 80, 112, 128 and 160 bytes, from Rust and from `mi_malloc`
#   3.3.2: 64 96 128 128 192, 64 80 112 128 160
#   2.3.2: 64 80 112 128 160, 64 80 112 128 160
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "blocks"
version = "0.0.0"
edition = "2024"

[features]
v2 = ["libmimalloc-sys/v2"]

[dependencies]
libmimalloc-sys = { version = "=0.1.49", features = ["extended"] }
mimalloc = "=0.1.52"
END
cat >src/main.rs <<'END'
use libmimalloc_sys::{mi_malloc, mi_usable_size, mi_version};
use std::alloc::{GlobalAlloc, Layout};

fn blocks(allocate: impl Fn(usize) -> *mut u8) -> String {
    let largest = |size| (0..1000).map(|_| unsafe { mi_usable_size(allocate(size).cast()) }).max().unwrap();
    [64, 80, 112, 128, 160].map(|size| largest(size).to_string()).join(" ")
}

fn main() {
    let by_rust = blocks(|size| unsafe { mimalloc::MiMalloc.alloc(Layout::from_size_align(size, 8).unwrap()) });
    let plain = blocks(|size| unsafe { mi_malloc(size).cast() });
    let version = unsafe { mi_version() };
    println!("{}.{}.{}: {by_rust}, {plain}", version / 10000, version / 100 % 100, version % 100);
}
END
seen=$(CARGO_TARGET_DIR=$work/3 cargo run --quiet && CARGO_TARGET_DIR=$work/2 cargo run --quiet --features v2)
echo "$seen"
[ "$seen" = "3.3.2: 64 96 128 128 192, 64 80 112 128 160
2.3.2: 64 80 112 128 160, 64 80 112 128 160" ]
