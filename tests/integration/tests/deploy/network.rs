//! The network of one test: loopback addresses of its own, and DNS records that it controls.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Debug)]
pub(crate) struct Network {
    /// A socket on the first address of this network's /24, which keeps other tests from choosing it.
    _reservation: TcpListener,
    last_address: Ipv4Addr,
    library: PathBuf,
    records: PathBuf,
}

impl Network {
    pub(crate) fn create(directory: &Path) -> Self {
        let reserve = |first| Some((TcpListener::bind((first, 7401)).ok()?, first));
        let mut subnets = (0..=u8::MAX).map(|subnet| Ipv4Addr::new(127, 74, subnet, 1));
        let (reservation, last_address) = subnets.find_map(reserve).expect("a free subnet");
        let network = Self {
            _reservation: reservation,
            last_address,
            library: directory.join("getaddrinfo.so"),
            records: directory.join("dns"),
        };
        fs::create_dir(&network.records).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "tests/deploy/getaddrinfo.c", "-ldl", "-o"]);
        assert!(compile.arg(&network.library).status().unwrap().success());
        network
    }

    /// Returns an address that no process has had.
    pub(crate) fn allocate(&mut self) -> Ipv4Addr {
        self.last_address = Ipv4Addr::from_bits(self.last_address.to_bits() + 1);
        self.last_address
    }

    /// Creates or replaces a record. Each lookup of it takes `delay_s` seconds.
    pub(crate) fn publish(&self, name: &str, address: Ipv4Addr, delay_s: u32) {
        let unfinished = self.records.join(".new");
        fs::write(&unfinished, format!("{address} {delay_s}")).unwrap();
        fs::rename(unfinished, self.records.join(name)).unwrap();
    }

    /// Returns the variables that make a process resolve names with these records.
    pub(crate) fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        vec![
            ("LD_PRELOAD", self.library.clone()),
            ("TEST_DNS_RECORDS", self.records.clone()),
        ]
    }
}
