//! What a node remembers of its former clusters that ended (rule: when a cluster may dissolve).
//!
//! The node has a new id then, and its old log was moved aside. A node that was down when its cluster ended
//! asks the others, and each answers for its old id. So the file `<data>/ended-clusters` stays when a node
//! changes its id.

use std::path::Path;

use raft_core::{Ended, Position};

use crate::disk::{DiskError, read_text, replace};
use crate::real::RealDisk;

/// Name of the file in the data directory: a line for each cluster, the newest last.
pub const ENDED_FILE: &str = "ended-clusters";

/// So many clusters are remembered.
const MOST: usize = 16;

/// A line has two ids of 32 digits and two numbers: no file of ours is longer.
const MAX_BYTES: u64 = 4096;

/// Remembers one more, durably.
///
/// # Errors
/// The disk refused.
pub fn keep(data: &Path, ended: Ended) -> Result<(), DiskError> {
    let mut all = read(data)?;
    all.retain(|known| known.cluster != ended.cluster);
    all.push(ended);
    let surplus = all.len().saturating_sub(MOST);
    let lines = all[surplus..].iter().map(|ended| {
        let Ended { cluster, node, at } = ended;
        format!("{cluster} {node} {} {}\n", at.index, at.term)
    });
    let text: String = lines.collect();
    replace(&RealDisk::open(data)?, ENDED_FILE, text.as_bytes())
}

/// All that are remembered, the newest last. Lines that cannot be read are left out.
///
/// # Errors
/// The disk refused.
pub fn read(data: &Path) -> Result<Vec<Ended>, DiskError> {
    let text = read_text(&RealDisk::open(data)?, ENDED_FILE, MAX_BYTES)?.unwrap_or_default();
    Ok(text.lines().filter_map(parse).take(MOST).collect())
}

fn parse(line: &str) -> Option<Ended> {
    let mut words = line.split(' ');
    let (cluster, node) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let (index, term) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let at = Position { index, term };
    Some(Ended { cluster, node, at })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use raft_core::{ClusterId, NodeId};

    use super::*;

    fn ended(cluster: u128, index: u64) -> Ended {
        Ended {
            cluster: ClusterId(cluster),
            node: NodeId(u128::MAX),
            at: Position { index, term: 2 },
        }
    }

    #[test]
    fn the_end_of_a_cluster_is_kept() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(read(data.path()).unwrap(), []);
        for number in 0..20 {
            keep(data.path(), ended(number, 3)).unwrap();
        }
        keep(data.path(), ended(9, u64::MAX)).unwrap();
        let all = read(data.path()).unwrap();
        assert_eq!((all.len(), all[0]), (16, ended(4, 3)));
        assert_eq!(all.last(), Some(&ended(9, u64::MAX)));
        std::fs::write(data.path().join(ENDED_FILE), b"\xff\n1 2 3\n1 2 3 4\n").unwrap();
        assert_eq!(read(data.path()).unwrap().len(), 1);
    }
}
