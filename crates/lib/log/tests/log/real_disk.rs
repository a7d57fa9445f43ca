//! Tests file I/O through `RealDisk`.

use std::os::unix::fs::MetadataExt;

use raftwright_log::{Disk, RealDisk};

#[test]
fn data_written_past_the_cache_is_read_correctly() {
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk::open(dir.path().join("data")).unwrap().create("segment").unwrap();
    file.allocate(16 * 1024).unwrap();
    let mut found = vec![9; 16 * 1024];
    assert_eq!(file.read_at(&mut found, 0).unwrap(), found.len());
    let mut expected = vec![0; 16 * 1024];
    // The second write is not aligned, so it goes through the page cache.
    for (first, second, offset) in [(100, 8092, 4096), (1, 2, 5)] {
        file.write_pages(&[&vec![1; first], &vec![2; second]], offset as u64).unwrap();
        expected[offset..offset + first].fill(1);
        expected[offset + first..offset + first + second].fill(2);
        assert_eq!(file.read_at(&mut found, 0).unwrap(), found.len());
        assert!(found == expected, "{first} and {second} bytes at {offset}");
    }
}

#[test]
fn an_allocated_file_has_all_its_space_and_reads_as_zeros() {
    const BYTES: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk::open(dir.path().join("data")).unwrap().create("segment").unwrap();
    file.allocate(BYTES).unwrap();

    let path = dir.path().join("data/segment");
    assert!(std::fs::read(&path).unwrap() == vec![0; BYTES as usize]);
    assert!(path.metadata().unwrap().blocks() * 512 >= BYTES, "a later write must find room");
}

#[test]
#[cfg(target_os = "linux")]
fn allocating_a_segment_writes_no_bytes() {
    let written = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        let bytes = counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap();
        bytes.parse::<u64>().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk::open(dir.path().join("data")).unwrap().create("segment").unwrap();
    let before = written();
    file.allocate(8 << 20).unwrap();
    assert_eq!(written() - before, 0);
}
