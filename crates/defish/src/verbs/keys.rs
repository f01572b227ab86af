//! `defish keys`

use std::io::{Write as _, stderr, stdout};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use clap::{Subcommand, ValueEnum};
use defish_core::limits::BUCKET_NAMES;
use defish_core::model::{Key, Keys, Order, Question, Reply, Role, Stores, Why};
use rand::distr::{Alphanumeric, SampleString as _};

use crate::index::IndexClient;

/// The lengths of the two halves of a key, as other stores have them.
const ID_LENGTH: usize = 20;
const SECRET_LENGTH: usize = 40;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Make a key, and print it as lines for a shell
    Create {
        /// For people: whose key it is
        name: String,
        /// What it allows
        #[arg(long, value_enum, default_value = "writer")]
        role: Allowed,
        /// Only for this bucket
        #[arg(long, value_parser = bucket_name)]
        bucket: Option<String>,
    },
    /// List all keys, without their secrets
    List,
    /// Take a key away, on all nodes at once
    Revoke {
        /// The public half of the key
        id: String,
    },
}

/// What a key may allow.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Allowed {
    /// To read and to list
    Reader = Role::Reader as isize,
    /// And to write and to delete
    Writer = Role::Writer as isize,
    /// And to make and delete buckets
    Admin = Role::Admin as isize,
}

/// Checks the value of `--bucket`. An empty one, as from a variable that is not set, would make a key for all buckets.
fn bucket_name(name: &str) -> Result<String, &'static str> {
    let is_valid = s3s::path::check_bucket_name(name);
    is_valid.then(|| name.to_owned()).ok_or(BUCKET_NAMES)
}

/// `defish keys`: creates, lists or revokes the access keys with which S3 clients sign their requests. The keys are stored in the file
/// index, and are changed by Raft commands ([`Order`]).
pub async fn run(mut index: IndexClient, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Create { name, role, bucket } => {
            if let Some(bucket) = &bucket
                && let Err(error) = index.find(bucket, "").await
                && error.is(Why::NoSuchBucket)
            {
                let _ = writeln!(
                    stderr(),
                    "There is no bucket {bucket} yet. The key is made all the same"
                );
            }
            let random = |length| Alphanumeric.sample_string(&mut rand::rng(), length);
            let key = Key {
                id: random(ID_LENGTH).to_uppercase(),
                secret: random(SECRET_LENGTH),
                name,
                role: role as i32,
                bucket: bucket.unwrap_or_default(),
            };
            // Tickets are opened in the name of a store. Any will do, but only with its latest start.
            let Stores { stores } = index.query(Question::Stores(())).await?;
            let store = stores.first().context("no store has started yet")?;
            (index.owner.store, index.owner.start) = (store.id, store.start);
            let order = Order::MakeKey(key.clone());
            // `append_once` uses an idempotency key, so that a late retry cannot bring back a key that was revoked meanwhile.
            Arc::new(index).append_once::<Reply>(order).await?;
            let Key { id, secret, .. } = key;
            let lines =
                format!("export AWS_ACCESS_KEY_ID={id}\nexport AWS_SECRET_ACCESS_KEY={secret}\n");
            // Here a closed pipe is an error, too, because no command shows the secret again.
            stdout().write_all(lines.as_bytes()).map_err(|error| {
                anyhow!("the key was made, but cannot be printed: {error}. Remove it: defish keys revoke {id}")
            })?;
        }
        Verb::List => {
            // An empty id asks for all keys.
            let all: Keys = index.query(Question::Keys(String::new())).await?;
            for key in all.keys {
                let role = format!("{:?}", key.role()).to_lowercase();
                let scope = match &*key.bucket {
                    "" => "all buckets".to_owned(),
                    bucket => format!("the bucket {bucket}"),
                };
                let name = super::printable(&key.name);
                writeln!(stdout(), "{}  {role} of {scope}: {name}", key.id)?;
            }
        }
        Verb::Revoke { id } => {
            let found: Keys = index.query(Question::Keys(id.clone())).await?;
            // For an empty id, the answer has all keys.
            anyhow::ensure!(
                !id.is_empty() && !found.keys.is_empty(),
                "there is no key {id:?}, and nothing was changed. `defish keys list` shows them all: give the ID from its first column"
            );
            index.append(Order::RevokeKey(id)).await?;
        }
    }
    Ok(())
}
