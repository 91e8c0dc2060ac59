//! Fuzz targets for libFuzzer. `SYNOD_FUZZ_TARGET` selects one; without it, the binary prints their names. Its
//! seeds are written to the directory `SYNOD_FUZZ_CORPUS`. See `README.md`.
#![no_main]

mod agent;
mod checkpoints;
mod cluster;
mod commands;
#[path = "../../../proto/tests/fixture/mod.rs"]
mod fixture;
mod input;
mod log_segments;
mod peer_frames;
mod requests;
mod services;

use cap::Cap;
use std::alloc::System;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs, panic, process};

/// The memory that one input of at most 8 KiB may need. An allocation beyond it aborts the process.
const MAX_BYTES_PER_INPUT: usize = 16 << 20;

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

struct FuzzTarget {
    name: &'static str,
    /// Decodes an input and asserts the target's properties. Returns whether the input was valid.
    run: fn(&[u8]) -> bool,
    /// Generates valid inputs.
    seeds: fn() -> Vec<Vec<u8>>,
}

const TARGETS: [FuzzTarget; 9] = [
    agent::TARGET,
    peer_frames::TARGET,
    requests::TARGET,
    services::RESPONSES,
    services::CALL_HEADERS,
    services::DELIVERIES,
    commands::TARGET,
    log_segments::TARGET,
    checkpoints::TARGET,
];

static SELECTED: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let names = TARGETS.map(|target| target.name).join(" ");
    let Ok(name) = env::var("SYNOD_FUZZ_TARGET") else {
        println!("{names}");
        process::exit(0);
    };
    let selected = TARGETS.iter().find(|target| target.name == name);
    selected.unwrap_or_else(|| panic!("no target is named `{name}`; choose one of: {names}"))
});

libfuzzer_sys::fuzz_target!(init: initialize(), |input: &[u8]| {
    let limit = ALLOCATOR.allocated() + MAX_BYTES_PER_INPUT;
    ALLOCATOR.set_limit(limit).expect("the limit is above the allocated bytes");
    (SELECTED.run)(input);
});

fn initialize() {
    let abort = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // A backtrace needs more memory than an input may.
        ALLOCATOR.set_limit(usize::MAX).expect("no allocation exceeds it");
        abort(info);
    }));
    let seeds = SELECTED.seeds;
    let Some(corpus) = env::var_os("SYNOD_FUZZ_CORPUS") else {
        return;
    };
    for (number, seed) in seeds().into_iter().enumerate() {
        let path = Path::new(&corpus).join(format!("seed-{number}"));
        fs::write(path, &seed).expect("the corpus directory is writable");
        // After a format change, stale seeds would keep the fuzzer at the first check without anyone noticing.
        assert!((SELECTED.run)(&seed), "seed {number} is not valid");
    }
}
