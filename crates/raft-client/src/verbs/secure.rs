//! `raft-client secure`

use std::fs::{File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use prost::Message as _;
use raft_disk::{Identity, RealDisk};
use wire::raft::{JoinToken, TokensReply, TokensRequest};
use wire::tls::newcomers::{self, FIRST_FILE, token_name};
use wire::tls::{AUTHORITY_FILE, Authority, NEW_AUTHORITY_FILE, TlsError};

use super::output::Output;
use crate::Client;
use crate::ClientError;
use client_library::basics::duration_up_to;
use client_library::credentials::{tls_error, write_new};

/// How long a join token is good, and for how many nodes, if nobody says otherwise.
const TOKEN: (Duration, u32) = (Duration::from_secs(3600), 16);

/// The longest life of a node's certificate that a test may choose.
const LIFE_MAX: Duration = Duration::from_secs(90 * 24 * 3600);

/// Makes a cluster secure, so that its nodes and clients speak TLS and nobody else is heard, and lets new nodes join it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raft-client secure init --data /var/lib/leeky-raft
  raft-client secure token
  raft-client secure close

`raft-client secure init --help` says what is to be done on the other nodes.")]
pub struct Secure {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Init(Init),
    Close(Close),
    Token(TokenOptions),
    /// Shows the join tokens, when they end, and which nodes have joined with them
    ///
    /// The cluster does not note who joins with a token that is good for any number of nodes.
    Tokens,
    RevokeToken(RevokeToken),
    NewGossipKey(NewGossipKey),
}

/// Makes the key of a secure cluster, and its first join token
#[derive(Debug, Args)]
#[command(after_help = "\
For a new cluster:
1. raft-client secure init --data DIR, on one machine, as the user of the node. DIR is its DataDir.
2. Start that node. It founds the cluster.
3. Give the line that this command prints, LEEKY_JOIN_TOKEN=..., to the other nodes as a variable of their \
   environment, and start them.

For a cluster that runs already and is not secure:
1. raft-client secure init --data DIR, on the machine of one node, as its user. All nodes and clients go on.
2. Wait until `raft-client status` says that all nodes speak TLS. It names those that it waits for.
3. Give credentials to the clients on other machines. Move all clients of S3 to https://.
4. raft-client secure close, on the machine of a node. It first lists who still speaks plain text.

Clients on the machine of a node need nothing. For others, see `raft-client credentials create --help`.

Example:
  sudo -u leeky raft-client secure init --data /var/lib/leeky-raft")]
struct Init {
    /// The data directory of the node; created if it is missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,

    #[command(flatten)]
    token: TokenOptions,

    /// For tests: certificates of nodes end after this time, and are renewed before
    #[arg(long, value_name = "TIME", value_parser = |text: &str| duration_up_to(LIFE_MAX, text))]
    certificate_life: Option<Duration>,
}

/// Ends plain text for good, in a cluster that ran before it became secure
#[derive(Debug, Args)]
#[command(after_help = "\
This lists the addresses from which programs have called in plain text within the last hour, and nodes that have no \
certificate yet. If there are any, nothing is changed. A program may go on in plain text with the node on its own machine. \
A node knows only the calls since its start and since `secure init`: so first let all nodes run for an hour.

Clients of the file store (defish) are not listed: move them all to https:// first. When plain text ends, it restarts on \
all nodes, and does not answer for a few seconds. Then it refuses http://, also from its own machine.

Example:
  raft-client secure close")]
struct Close {
    /// Also if programs still call in plain text
    #[arg(long)]
    yes: bool,
    /// Also if nodes are away that have no certificate yet. They need a person before they can come back
    #[arg(long)]
    without_absent: bool,
}

impl Close {
    async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let callers = match self.yes {
            true => Vec::new(),
            false => Vec::from_iter(client.plain_callers().await?),
        };
        if !callers.is_empty() {
            return Err(ClientError::Rejected(format!(
                "Programs at these addresses have called in plain text within the last hour, and would be refused: {}. Give them \
                 credentials (raft-client credentials create), or say --yes. Nothing was changed",
                callers.join(", ")
            )));
        }
        client.end_plain_text(self.without_absent).await?;
        let sentence = "The cluster is secure for good. In a few seconds, only programs on the machines of nodes are heard in \
                        plain text";
        Ok(Output::line(sentence.as_bytes()))
    }
}

/// Makes a join token: with it, new nodes become part of a secure cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Start the new node with the line that this command prints in its environment, and with the other nodes as its \
Introducers. It keeps its place when the token has ended. Whoever has the token can make a node that reads \
everything, and that may vote some day. So this takes a credential also on the machine of a node: DIR is its \
DataDir, and only its user can read that.

Example:
  raft-client secure token --uses 1 --credentials DIR")]
struct TokenOptions {
    /// How many nodes may join with it [default: 16; with --standing any number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,

    /// It is good until it is revoked, and not only for an hour
    #[arg(long)]
    standing: bool,
}

/// Revokes a join token; nodes that have joined with it stay
#[derive(Debug, Args)]
struct RevokeToken {
    /// Its name, as `raft-client secure tokens` shows it
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

/// Makes another key for what the nodes tell each other about who is there (gossip), so that a removed node cannot read that
#[derive(Debug, Args)]
#[command(after_help = "\
A node that was stolen, or that you have taken out for good, still has the key. So, if it did not vote:
1. raft-client leave NODE
2. raft-client secure tokens, and revoke each one that the node had, or that you do not know: with a join token, \
   it would come back as a new node (raft-client secure revoke-token NAME)
3. raft-client secure new-gossip-key

Nodes and clients go on. Mostly after half a minute, the old key is good for nothing. Members that are away get the \
new one when they return. A node that has left, or was removed because it was away for too long, needs a join token \
to come back.

This is not enough if the node has run the file store, or has had secure/authority.pem: because it has ever voted, \
or because you put that file there. Then:
1. Stop all nodes, and run raft-client secure init --data DIR, with an empty DIR. Start no node on DIR.
2. Copy DIR/secure/authority.pem to the same place in each data directory, and start the nodes.
3. Give new credentials to all clients. In a file store, also replace all keys of `defish keys list`.

Example:
  raft-client secure new-gossip-key")]
struct NewGossipKey {}

impl TokenOptions {
    fn limits(&self) -> JoinToken {
        let (life, uses) = match self.standing {
            true => (Duration::ZERO, 0),
            false => TOKEN,
        };
        JoinToken {
            ends_ms: life.as_millis().try_into().unwrap_or(u64::MAX),
            uses: self.uses.unwrap_or(uses),
            ..JoinToken::default()
        }
    }

    /// The text that is printed for a new join token, the secret with which new nodes join a TLS cluster. It says for how many
    /// nodes and for how long the token is valid, and shows the environment variable that the new nodes need.
    fn instructions(&self, token: &newcomers::JoinToken) -> String {
        let limits = self.limits();
        let nodes = match limits.uses {
            0 => "any number of new nodes".to_owned(),
            1 => "one new node".to_owned(),
            uses => format!("{uses} new nodes"),
        };
        // `--standing` makes a token that does not expire.
        let end = match self.standing {
            true => "until you revoke it",
            false => "for an hour",
        };
        let name = token_name(&token.hash());
        format!(
            "Start each new node with this variable in its environment. The join token {name} is good for {nodes}, {end}:\n\
             LEEKY_JOIN_TOKEN={token}"
        )
    }
}

impl Secure {
    /// Runs a subcommand of `raft-client secure`, which manages the TLS of a cluster and its join tokens (secrets with which new
    /// nodes join). All subcommands but `init` send a request to the cluster.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let text = match &self.action {
            // Creates the certificate authority.
            Action::Init(init) => return init.run(),
            // Ends the move to TLS: the cluster stops accepting plain text from other machines.
            Action::Close(close) => return close.run(client).await,
            Action::NewGossipKey(NewGossipKey {}) => {
                client.new_gossip_key().await?;
                "The nodes take another key for gossip. Mostly after half a minute, the old one is good for nothing".to_owned()
            }
            // Creates a join token.
            Action::Token(options) => {
                let request = TokensRequest {
                    made: Some(options.limits()),
                    ..TokensRequest::default()
                };
                let token = client.tokens(request).await?.token;
                options.instructions(&token.parse().map_err(tls_error)?)
            }
            // An empty request changes nothing, and returns the list.
            Action::Tokens => token_list(client.tokens(TokensRequest::default()).await?),
            Action::RevokeToken(RevokeToken { name }) => {
                let request = TokensRequest {
                    revoked: name.clone(),
                    ..TokensRequest::default()
                };
                let remaining = token_list(client.tokens(request).await?);
                format!("Revoked {name}: no new node joins with it any more\n{remaining}")
            }
        };
        Ok(Output::line(text.as_bytes()))
    }
}

/// The join tokens that the cluster knows, one on each line.
fn token_list(reply: TokensReply) -> String {
    match reply.known.is_empty() {
        true => "there are no join tokens".to_owned(),
        false => reply.known.join("\n"),
    }
}

impl Init {
    /// Runs `raft-client secure init`: creates the key of a certificate authority, and writes it into the data directory of a
    /// node. If the node already belongs to a cluster without TLS, the running cluster finds the key and switches to TLS.
    /// Otherwise the node will bootstrap a new TLS cluster, and a first join token for the other nodes is created, too.
    fn run(&self) -> Result<Output, ClientError> {
        // The directory must belong to this user, or the node could not read the key.
        check_owner(&self.data)?;
        // The node is in a cluster if its log folder has an identity. If the folder cannot be read, assume that it is.
        let log = self.data.join("raft");
        let has_cluster =
            log.exists() && !Identity::is_empty_on(&RealDisk::read_only(log)).unwrap_or(false);
        let key_text = match self.certificate_life {
            None => Authority::make(),
            Some(life) => Authority::make_for(life),
        };
        let key_text = key_text.map_err(tls_error)?;
        // If `Authority::read` fails on a cluster's node, the cluster is taken to use TLS already. A second authority would cut this
        // node off from the others, so the command is refused.
        let refuse = |why: TlsError| {
            ClientError::InTheWay(format!(
                "The cluster of this node is secure already: nothing was changed. {why}"
            ))
        };
        // The node removes this file after it has stored the key. So look here first, or an earlier order might be seen in neither place.
        let new_key = self.data.join(NEW_AUTHORITY_FILE);
        let was_ordered = new_key.exists();
        let is_cluster_without_tls =
            has_cluster && Authority::read(&self.data).map_err(refuse)?.is_none();
        if is_cluster_without_tls {
            if was_ordered {
                let sentence = format!(
                    "{} is there already: nothing was changed",
                    new_key.display()
                );
                return Err(ClientError::InTheWay(sentence));
            }
            write_new(&new_key, key_text.as_bytes())?;
            let sentence = "The cluster becomes secure while it runs. `raft-client status` says what it waits for. Then give \
                            credentials to the clients on other machines, and end plain text: raft-client secure close";
            let mut output = Output::line(sentence.as_bytes());
            if self.token.standing || self.token.uses.is_some() {
                output.stderr = b"No join token was made. When the cluster is secure, make one: raft-client secure token\n".to_vec();
            }
            return Ok(output);
        }
        // The node has no cluster yet, or it has an authority key already. In the second case this fails, and the key stays.
        self.prepare_new_cluster(&key_text)
    }

    /// Prepares the data directory of a node that will bootstrap a TLS cluster. Writes the key of the certificate authority, and
    /// creates the first join token, the secret with which other nodes join. The token is printed. Only its hash and its limits
    /// go into a file, from which the node registers the token in the new cluster.
    fn prepare_new_cluster(&self, key_text: &str) -> Result<Output, ClientError> {
        let file = self.data.join(AUTHORITY_FILE);
        if let Some(folder) = file.parent() {
            let mut builder = std::fs::DirBuilder::new();
            let made = builder.recursive(true).mode(0o700).create(folder);
            made.map_err(|error| {
                ClientError::Io(format!("{} cannot be made: {error}", folder.display()))
            })?;
        }
        // Two commands at once could leave the key of one and the token of the other. Not every file system can lock a folder.
        let folder = file.parent().and_then(|it| File::open(it).ok());
        if let Some(Err(TryLockError::WouldBlock)) = folder.as_ref().map(File::try_lock) {
            let sentence = "another `secure init` is preparing this node: nothing was changed";
            return Err(ClientError::InTheWay(sentence.to_owned()));
        }
        let unreadable = || ClientError::Io("the new key cannot be read".to_owned());
        let authority = Authority::parse(key_text.as_bytes()).ok_or_else(unreadable)?;
        let token = authority.token().map_err(tls_error)?;
        let token_record = JoinToken {
            secret_hash: token.hash().into(),
            // The limits from the command line: number of uses, and lifetime.
            ..self.token.limits()
        };
        // The key comes last, so that a command that was interrupted can be repeated. If a key is there, nothing is written.
        if !config::may_exist(&file) {
            let token_file = self.data.join(FIRST_FILE);
            let _ = std::fs::remove_file(&token_file);
            write_new(&token_file, &token_record.encode_to_vec())?;
        }
        write_new(&file, key_text.as_bytes())?;
        let text = format!(
            "Made {}. Start this node first: it founds the cluster.\n{}",
            file.display(),
            self.token.instructions(&token)
        );
        Ok(Output::line(text.as_bytes()))
    }
}

/// The node must be able to read what is put into its data directory.
fn check_owner(data: &Path) -> Result<(), ClientError> {
    let owner = std::fs::metadata(data).map(|about| about.uid());
    let user = rustix::process::geteuid().as_raw();
    match owner {
        // A disk that was just mounted belongs to root, and a node seldom runs as root.
        Ok(0) if user != 0 => Err(ClientError::InTheWay(format!(
            "{0} belongs to another user, root, and nothing was written. If the node runs as root, run this with sudo. If it runs as \
             you, first run: sudo chown {user} {0}",
            data.display()
        ))),
        Ok(owner) if owner != user => Err(ClientError::InTheWay(format!(
            "{} belongs to another user, and the node could not read the file. Run this as that user: sudo -u \
             '#{owner}' raft-client ...",
            data.display()
        ))),
        // Whatever else is wrong shows when the file is written.
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::tls::newcomers::NODE_FILE;

    use super::*;

    fn init(data: &Path) -> Result<Output, ClientError> {
        let init = Init {
            data: data.to_owned(),
            token: TokenOptions {
                uses: None,
                standing: false,
            },
            certificate_life: None,
        };
        init.run()
    }

    #[test]
    fn init_can_be_repeated_until_it_has_succeeded() {
        let data = tempfile::tempdir().unwrap();
        let token = data.path().join(FIRST_FILE);
        std::fs::create_dir_all(&token).unwrap();
        assert!(init(data.path()).is_err(), "the token cannot be written");
        std::fs::remove_dir(&token).unwrap();
        std::fs::write(&token, "of an attempt that was killed").unwrap();
        init(data.path()).unwrap();
        let written = std::fs::read(&token).unwrap();
        assert!(matches!(init(data.path()), Err(ClientError::InTheWay(_))));
        assert_eq!(std::fs::read(&token).unwrap(), written);
    }

    #[test]
    fn init_writes_nothing_beside_another_one() {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join("secure");
        std::fs::create_dir(&folder).unwrap();
        let other = File::open(&folder).unwrap();
        other.lock().unwrap();
        assert!(matches!(init(data.path()), Err(ClientError::InTheWay(_))));
        assert_eq!(folder.read_dir().unwrap().count(), 0);
    }

    /// All nodes of a cluster were deleted, and this one was started with the old token. It has waited in vain. One that was taken in
    /// makes its cluster secure, unless it is secure already.
    #[test]
    fn a_node_that_was_never_taken_in_founds_a_new_cluster() {
        for (was_taken_in, is_secure) in [(false, false), (true, false), (true, true)] {
            let data = tempfile::tempdir().unwrap();
            let log = data.path().join("raft");
            std::fs::create_dir(&log).unwrap();
            if was_taken_in {
                std::fs::write(log.join("identity"), "damaged").unwrap();
            }
            if is_secure {
                std::fs::create_dir(data.path().join("secure")).unwrap();
                std::fs::write(data.path().join(NODE_FILE), "of a learner").unwrap();
            }
            let refusal = init(data.path()).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), is_secure, "{refusal:?}");
            let has = |file: &str| data.path().join(file).exists();
            let made = [FIRST_FILE, AUTHORITY_FILE, NEW_AUTHORITY_FILE].map(has);
            let makes_secure = was_taken_in && !is_secure;
            assert_eq!(made, [!was_taken_in, !was_taken_in, makes_secure]);
        }
    }
}
