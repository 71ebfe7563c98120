//! A test fixture for code that needs a log.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "tests fail loudly"
)]

use std::sync::Arc;

use crate::disk::sim::SimDisk;
use crate::{Config, Wal, WalDriver, WalIdentity, create};

/// Returns an empty log that only writes when the test turns its driver.
pub fn empty() -> (Wal, WalDriver) {
    let disk = Arc::new(SimDisk::new());
    let config = Config {
        segment_bytes: 24 << 10,
        block_bytes_max: 6 << 10,
        entry_bytes_max: 6 << 10,
        ..Config::new(1 << 20, 0)
    };
    let identity = WalIdentity {
        cluster_id: [1; 16],
        node_id: 5,
        disk_id: [2; 16],
        wal_id: [3; 16],
    };
    create(&*disk, &config, &identity).unwrap();
    let (wal, _, driver) = Wal::open_driven(disk, config, &identity, None).unwrap();
    (wal, driver)
}
