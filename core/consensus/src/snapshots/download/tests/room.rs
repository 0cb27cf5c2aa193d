//! Downloads onto a disk that is nearly full.

use bytes::Bytes;
use proptest::prelude::*;

use super::super::sources::{FetchTarget, Sources};
use super::super::transfer::SnapshotDownload;
use super::world::{at, config, generation, member, peer, snapshot};
use crate::ids::Index;
use crate::limits::{DiskLevel, DiskLimits};
use crate::snapshots::room::DownloadRoom;
use crate::storage::{Manifest, chunk_digest};

/// Returns the limits that the store reports, which it rounds down.
fn measure(free: u64, reserve: u64, headroom: u64) -> DiskLimits {
    let round = |bytes: u64| bytes - bytes % (reserve / 8);
    DiskLimits {
        level: if free < reserve / 2 {
            DiskLevel::Exhausted
        } else {
            DiskLevel::Low
        },
        free: round(free),
        spare: round(free.saturating_sub(headroom)),
        reserve,
        ..DiskLimits::default()
    }
}

/// Downloads the chunks in `order`. `room` returns the space after a number of bytes has arrived.
/// Returns the number of bytes after which the snapshot did not fit, if any.
fn abandoned_after(
    chunks: &[Bytes],
    order: &[u32],
    room: impl Fn(u64) -> DownloadRoom,
) -> Option<u64> {
    let manifest = Manifest {
        chunks: chunks.iter().map(|it| chunk_digest(it)).collect(),
        len: chunks.iter().map(|it| it.len() as u64).sum(),
        ..snapshot(9, 1, None).manifest
    };
    let position = manifest.position;
    let mut sources = Sources::new(peer(2), &config());
    sources.set(&[(member(1), Index(9))], peer(1));
    let mut download = SnapshotDownload::new(true, 1 << 20);
    download.begin(at(1));
    download
        .manifest(peer(1), Some(manifest), generation(), Index(0))
        .unwrap();
    let mut received = 0;
    for &number in order {
        download.room = room(received);
        download.pump(at(0), Index(0), &mut sources, |_, _| {});
        download.check_room(at(0), Some(received));
        if download.oversized_len.is_some() {
            return Some(received);
        }
        assert!(download.percent().is_some(), "no snapshot is selected");
        let chunk = &chunks[number as usize];
        download.chunk(position, number, chunk.clone()).unwrap();
        received += chunk.len() as u64;
    }
    None
}

#[test]
fn the_leader_is_asked_if_the_snapshot_of_a_follower_has_not_fitted() {
    let offered = snapshot(9, 1, None).manifest;
    let asked_peers = |oversized_len| {
        let mut sources = Sources::new(peer(1), &config());
        sources.set(&[(member(1), Index(9)), (member(2), Index(9))], peer(1));
        let mut download = SnapshotDownload::new(true, 1 << 20);
        download.oversized_len = oversized_len;
        download.begin(at(1));
        download
            .manifest(peer(2), Some(offered.clone()), generation(), Index(0))
            .unwrap();
        let mut asked = Vec::new();
        download.pump(at(0), Index(0), &mut sources, |peer, target| {
            asked.extend((target == FetchTarget::Manifest).then_some(peer));
        });
        asked
    };
    assert_eq!(asked_peers(None), []);
    assert_eq!(asked_peers(Some(offered.len)), [peer(1)]);
}

proptest! {
    #[test]
    fn a_download_does_not_stop_fitting_because_of_its_own_bytes(
        lens in prop::array::uniform6(1..100_usize),
        order in Just(vec![0, 1, 2, 3, 4, 5]).prop_shuffle(),
        reserve in prop_oneof![8..1_000_u64, 8..20_000_u64],
        replaced_len in 0..600_u64,
        largest_other in 0..600_u64,
    ) {
        let chunks: Vec<_> = (0..).zip(lens).map(|(byte, len)| vec![byte; len].into()).collect();
        let run = |free: u64| {
            abandoned_after(&chunks, &order, |received| DownloadRoom {
                disk: measure(free - received, reserve, replaced_len.max(largest_other)),
                replaced_len,
                ..DownloadRoom::default()
            })
        };
        // The least space that admits the download is the worst case. With less than a quarter of
        // the reserve, the free space can be rounded to zero, which must stop all downloads.
        let sizes: Vec<_> = (reserve / 4..reserve + 2_000).collect();
        let free = sizes[sizes.partition_point(|free| run(*free) == Some(0))];
        prop_assert_eq!(run(free), None, "{} bytes were free", free);
    }
}

#[test]
fn a_download_stops_if_other_data_fills_the_disk() {
    let chunks = [Bytes::from("first"), Bytes::from("second")];
    for replaced_len in [0, 100] {
        let room = |received| DownloadRoom {
            disk: measure(if received == 0 { 1_000 } else { 0 }, 256, replaced_len),
            replaced_len,
            ..DownloadRoom::default()
        };
        assert_eq!(abandoned_after(&chunks, &[0, 1], room), Some(5));
    }
}
