//! What a store does at its start if another node runs with its id. That node has a copy of the folder `files`, or the same folder.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use defish_core::model::{Question, Store, Stores};
use state_machine_sdk::stored::Reader;
use wire::raft::NodeReference;

use super::until_answered;
use crate::peers::{Peers, Secret};
use crate::{disk::Disk, index::IndexClient};

/// Another process that runs with the id of this store.
pub struct StoreClone {
    listed: Store,
    peers: Peers,
}

/// Looks for another process that runs with the id of this one's `store`, at the address of that store's last start. The port of this
/// process must not be open yet.
pub async fn find_clone(
    store: u64,
    cluster: &[u8],
    index: &IndexClient,
    state: &Reader,
    connect_to_peers: impl Fn(Secret) -> Result<Peers>,
) -> Result<Option<StoreClone>> {
    // After this query the state of this node is up to date, and has the secret if there is any store.
    let Stores { stores } = until_answered(|| index.query(Question::Stores(()))).await?;
    let known = state.read(defish_core::index_of);
    // A restored state also lists the stores of the old cluster. They may still run, and do not disturb the stores of this one.
    let is_listed =
        |it: &Store| it.id == store && known.cluster == cluster && it.start >= known.first;
    let Some(listed) = stores.into_iter().find(is_listed) else {
        return Ok(None);
    };
    let peers = connect_to_peers(Secret::new(&known.secret))?;
    let answer = peers.store_at(&listed.address).await;
    let is_running = answer.is_ok_and(|id| id == store);
    Ok(is_running.then_some(StoreClone { listed, peers }))
}

impl StoreClone {
    /// Always ends with an error. If the clone has a copy of the folder, each start of one store would end the other one. So this store
    /// gives up its id. When it is started again, it is a new store, and offers the parts that it has.
    pub async fn give_way(self, disk: &Arc<Disk>, own: &NodeReference) -> Result<()> {
        let (node, address) = (&self.listed.node, &self.listed.address);
        let cloned = format!("{node} at {address} runs with a copy of this node's folder `files`");
        // A node has one store, so a new one would take the other one off the list.
        ensure!(
            self.listed.node_id != own.node_id,
            "{cloned}, and with its id. The file store has not started: stop the one of the two nodes that is the clone"
        );
        let is_shared = self.shares_folder(disk).await.with_context(|| {
            format!(
                "{node} at {address} runs as the same store, and may use the very same folder `files`. The file store has not started: \
                 delete nothing, and stop one of the two nodes. The test whether the folder is shared has failed"
            )
        })?;
        // Two stores in one folder would count one file as two copies, and each would delete the parts of the other one as garbage.
        ensure!(
            !is_shared,
            "{node} at {address} uses the same folder `files` as this node, probably on a file server. The file store has not started: \
             leave that folder to {node}, and give this node an empty one. The shared folder may have the only copies of files"
        );
        disk.run(Disk::give_up_id).await.context(cloned.clone())?;
        bail!(
            "{cloned}: the file store begins again as a new store, and keeps only the copies that are needed"
        )
    }

    /// Whether the clone sees a file that this store makes now. The lock on the folder does not work between machines.
    async fn shares_folder(&self, disk: &Arc<Disk>) -> Result<bool> {
        let id = disk.run(Disk::make_test_part).await?;
        let is_seen = self.peers.has_file(&self.listed.address, id).await;
        disk.run(move |it| it.delete(id)).await?;
        is_seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_keeps_its_id_if_the_whole_node_was_cloned_or_the_clone_does_not_answer()
    -> Result<()> {
        let folder = tempfile::tempdir()?;
        let disk = Arc::new(Disk::open(folder.path())?);
        let own = NodeReference {
            node_id: "own".into(),
            ..NodeReference::default()
        };
        for (node_id, is_same_node) in [("own", true), ("other", false)] {
            // It has no address, so nothing is sent.
            let listed = Store {
                node_id: node_id.into(),
                ..Store::default()
            };
            let peers = Peers::new(
                Secret::new(b""),
                [127, 0, 0, 1].into(),
                "http",
                wire::tls::believing(&[])?,
            )?;
            let ended = StoreClone { listed, peers }.give_way(&disk, &own).await;
            assert!(ended.is_err_and(|it| it.to_string().contains("with its id") == is_same_node));
            assert!(folder.path().join("mark").exists());
            assert_eq!(folder.path().join("parts").read_dir()?.count(), 0);
        }
        Ok(())
    }
}
