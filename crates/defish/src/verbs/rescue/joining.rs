//! Joins the parts of a file, and takes each block from the best of their copies.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use defish_core::limits::BLOCK_BYTES;
use rustix::fs::{Advice, fadvise};

use crate::label::Label;

/// Damaged blocks are read in pieces of this size, so that one bad sector does not fail the read of the whole block.
const SECTOR_BYTES: usize = 4096;

/// The copies of one part, and their label.
pub type Part = (Vec<PathBuf>, Label);

/// The parts of one file, by their numbers.
pub type Parts = BTreeMap<u32, Part>;

/// Whether the file at `place` has the bytes of all parts of a file. Where all copies of a block are damaged, only its checksum is compared.
pub fn has_bytes_of(place: &Path, parts: &Parts) -> bool {
    let (mut is_same, mut size) = (missing_numbers(parts).is_empty(), 0);
    let place = [place.to_owned()];
    for (copies, label) in parts.values() {
        let mut pairs = blocks(&place, size, label).zip(blocks(copies, 0, label));
        is_same = is_same && pairs.all(|(old, new)| old.is_some() && (new.is_none() || old == new));
        size += label.size;
    }
    is_same && place[0].metadata().is_ok_and(|it| it.len() == size)
}

/// Joins the `parts` of a file. It goes on after damage and missing parts, and returns a text that names them: empty if the file is whole.
pub fn write(mut file: File, parts: &Parts) -> io::Result<String> {
    let (mut size, mut damaged) = (0, Vec::<Range<u64>>::new());
    for (copies, label) in parts.values() {
        for (range, block) in block_ranges(label).zip(blocks(copies, 0, label)) {
            let is_verified = block.is_some();
            let block = block.unwrap_or_else(|| merge_damaged(copies, &range));
            let sum = label.sums.get((range.start / BLOCK_BYTES) as usize);
            match damaged.last_mut() {
                _ if is_verified || sum == Some(&crc32c::crc32c(&block)) => {}
                Some(last) if last.end == size + range.start => last.end = size + range.end,
                _ => damaged.push(size + range.start..size + range.end),
            }
            file.write_all(&block)?;
        }
        size += label.size;
    }
    file.sync_all()?;
    let in_words = |it: &Range<u64>| format!("{} to {}", it.start, it.end - 1);
    let damaged = Vec::from_iter(damaged.iter().map(in_words));
    let missing =
        "these parts are on none of these disks, have lost their names, or were never written";
    let faults = [
        ("these bytes may be wrong", damaged),
        (missing, missing_numbers(parts)),
    ];
    let faults = faults.iter().filter(|(_, list)| !list.is_empty());
    let faults = Vec::from_iter(faults.map(|(what, list)| format!("{what}: {}", list.join(", "))));
    Ok(faults.join("; "))
}

/// Which bytes of a part each of its blocks has.
fn block_ranges(label: &Label) -> impl Iterator<Item = Range<u64>> {
    let begins = (0..label.size).step_by(BLOCK_BYTES as usize);
    begins.map(|begin| begin..label.size.min(begin + BLOCK_BYTES))
}

/// Reads the blocks of a part that begins at the byte `start`, each from the first of its `copies` that has the checksum of the label.
/// `None` stands for a block that no copy has.
pub fn blocks(
    copies: &[PathBuf],
    start: u64,
    label: &Label,
) -> impl Iterator<Item = Option<Vec<u8>>> {
    block_ranges(label).enumerate().map(move |(number, range)| {
        let sum = *label.sums.get(number)?;
        copies.iter().find_map(|path| {
            let mut block = vec![0; (range.end - range.start) as usize];
            let file = File::open(path).ok()?;
            file.read_exact_at(&mut block, start + range.start).ok()?;
            (crc32c::crc32c(&block) == sum).then_some(block)
        })
    })
}

/// Guesses a block that is damaged in all `copies`: each byte is the one that most of them have. Zeros count less, because they are
/// what a disk, or a tool that copies it, gives for lost bytes. A sector that no copy gives becomes zeros here, too.
fn merge_damaged(copies: &[PathBuf], range: &Range<u64>) -> Vec<u8> {
    let files = Vec::from_iter(copies.iter().flat_map(File::open));
    // The kernel reads many sectors as one large page, which fails as a whole. So let it forget such pages, and read no more than it
    // is asked for. If it ignores the advice, more bytes are lost.
    for file in &files {
        let _ = fadvise(
            file,
            range.start,
            NonZero::new(BLOCK_BYTES),
            Advice::DontNeed,
        );
        let _ = fadvise(file, 0, None, Advice::Random);
    }
    let mut block = Vec::new();
    for begin in range.clone().step_by(SECTOR_BYTES) {
        let read = |file: &File| {
            let mut sector = vec![0; SECTOR_BYTES];
            let length = file.read_at(&mut sector, begin).ok()?;
            sector.truncate(length);
            sector.iter().any(|it| *it != 0).then_some(sector)
        };
        let sectors = Vec::from_iter(files.iter().filter_map(read));
        block.extend(
            (0..SECTOR_BYTES.min((range.end - begin) as usize)).map(|at| {
                let bytes = || sectors.iter().filter_map(|it| it.get(at).copied());
                let votes = |byte: &u8| (bytes().filter(|it| it == byte).count(), *byte != 0);
                // In reverse, so that the first copy wins a tie.
                bytes().rev().max_by_key(votes).unwrap_or(0)
            }),
        );
    }
    block
}

/// The gaps in the numbers of the parts, like `1` and `3 to 5`. Those of an upload begin at 1; the only part of a PUT has 0.
pub fn missing_numbers(parts: &Parts) -> Vec<String> {
    let (mut gaps, mut previous) = (Vec::new(), 0);
    for &number in parts.keys() {
        match number - previous {
            0 | 1 => {}
            2 => gaps.push((previous + 1).to_string()),
            _ => gaps.push(format!("{} to {}", previous + 1, number - 1)),
        }
        previous = number;
    }
    gaps
}
