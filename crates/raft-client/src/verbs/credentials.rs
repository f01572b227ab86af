//! `raft-client credentials create`, `list` and `revoke`

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use wire::raft::{ListedCredential, Role};
use wire::tls::{Authority, LOCAL_CLIENT, TlsError};

use super::output::Output;
use crate::Client;
use crate::ClientError;
use client_library::basics::duration_up_to;
use client_library::credentials::{LIFE, tls_error, write_new};

/// The longest time for which a credential is good.
const LIFE_MAX: Duration = Duration::from_secs(10 * LIFE.as_secs());

/// Makes, lists and revokes credentials, with which clients on other machines may speak to a secure cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raft-client credentials create shop --credentials /var/lib/leeky-raft
  raft-client credentials list --credentials /var/lib/leeky-raft
  raft-client credentials revoke shop --credentials /var/lib/leeky-raft")]
pub struct Credentials {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Create(Create),
    List(List),
    Revoke(Revoke),
}

/// Writes the file NAME.pem; needs no running node
#[derive(Debug, Args)]
#[command(after_help = "\
Run this on the machine of a node, as root or as the user of the node, and name its data directory: \
--credentials DATADIR. Then give the file to the client, which names it in the same way. Whoever has the file may do what its \
role allows, until it ends or you revoke it.

  reader  reads keys, watches them, and sees the status of the cluster
  writer  also writes
  admin   also gives orders about nodes: leave, transfer, skip, recover; saves
          snapshots, sets the date, and lists and revokes credentials

If the cluster runs, the credential is added to its list, and `raft-client status` says when it ends soon.

Examples:
  sudo raft-client credentials create shop --for 30d --credentials /var/lib/leeky-raft
  raft-client --credentials shop.pem --endpoints 10.0.0.1 GET pizzatoppings")]
struct Create {
    /// The name of the client: small letters, digits and hyphens
    name: String,

    /// What the client may do: reader, writer or admin
    #[arg(long, value_name = "ROLE", default_value = "writer", value_parser = role)]
    role: Role,

    /// How long the credential is good: 12h, 30d
    #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = |text: &str| duration_up_to(LIFE_MAX, text))]
    life: Duration,
}

/// Shows the credentials that the cluster knows, and revoked names
#[derive(Debug, Args)]
#[command(after_help = "\
One that was made while the cluster did not run is missing here. It can be revoked all the same.")]
struct List {}

/// Refuses all credentials with this name, for good
#[derive(Debug, Args)]
#[command(after_help = "\
The nodes close the connections of the client, and take no calls from it any more. A node that is cut off from the others does not \
hear of this before it reaches them again. Until then it still answers what needs no majority: GET --stale, WATCH and status.

The name is never given again. If the client is to go on, make a credential with another name.

Example:
  raft-client credentials revoke shop --credentials /var/lib/leeky-raft")]
struct Revoke {
    /// The name in the credential
    name: String,
}

impl Credentials {
    /// `data` is what the global option `--credentials` names.
    pub(super) async fn run(
        &self,
        client: &mut Client,
        data: Option<&Path>,
    ) -> Result<Output, ClientError> {
        match &self.action {
            Action::Create(create) => create.run(client, data).await,
            Action::List(List {}) => {
                let listed = client.credentials(None).await?;
                Ok(Output::bytes(&table(&listed)))
            }
            Action::Revoke(Revoke { name }) => revoke(client, name).await,
        }
    }
}

impl Create {
    /// Runs `raft-client credentials create`: signs a new client certificate with the key of the cluster's certificate authority,
    /// writes it to NAME.pem, and adds it to the cluster's list of credentials. The key is read from the `data` directory of a node.
    /// `life` is how long the certificate is valid.
    async fn run(&self, client: &mut Client, data: Option<&Path>) -> Result<Output, ClientError> {
        let Create { name, role, life } = self;
        let Some(data) = data.filter(|data| data.is_dir()) else {
            return Err(ClientError::Usage(
                "only the key of the cluster can make a credential. Name the data directory of a node: --credentials \
                 DATADIR"
                    .to_owned(),
            ));
        };
        // This name is reserved.
        if name == LOCAL_CLIENT {
            let sentence = format!(
                "{name:?} is whoever can read the data directory of a node: choose another name"
            );
            return Err(ClientError::Usage(sentence));
        }
        let Some(authority) = Authority::read(data).map_err(tls_error)? else {
            return Err(ClientError::Usage(format!(
                "the cluster of the node in {} is not secure, and asks for no credentials: see raft-client secure init \
                 --help",
                data.display()
            )));
        };
        let made_ms = wire::unix_ms();
        let text = authority.credential(name, *role, *life);
        let text = text.map_err(|error| match error {
            // The user has chosen a name that is not allowed.
            TlsError::Name(_) => ClientError::Usage(error.to_string()),
            other => tls_error(other),
        })?;
        let file = format!("{name}.pem");
        write_new(Path::new(&file), text.as_bytes())?;
        let list_entry = ListedCredential {
            name: name.clone(),
            role: (*role).into(),
            made_ms,
            ends_ms: made_ms.saturating_add(u64::try_from(life.as_millis()).unwrap_or(u64::MAX)),
            is_revoked: false,
        };
        Self::add_to_list(client, list_entry, name, &file).await
    }

    /// The last step of `raft-client credentials create`: adds the credential `name`, just written to `file`, to the cluster's
    /// list, and returns what is printed. The list serves for warnings before expiry, so a failed request gives only a warning. But if
    /// the list shows that this name was revoked, the file is removed, and the command fails.
    async fn add_to_list(
        client: &mut Client,
        list_entry: ListedCredential,
        name: &str,
        file: &str,
    ) -> Result<Output, ClientError> {
        let sentence =
            format!("Made {file}. The client says: raft-client --credentials {file} ...");
        let mut output = Output::line(sentence.as_bytes());
        match client.credentials(Some(list_entry)).await {
            Ok(listed) if is_revoked(&listed, name) => {
                // If the file cannot be removed, no harm is done: no node accepts it.
                let _ = std::fs::remove_file(file);
                return Err(ClientError::Rejected(format!(
                    "The name {name:?} was revoked, and nobody gets it again. Choose another one, such as {name}-2"
                )));
            }
            Ok(_) => {}
            Err(error) => {
                let has_not = match error {
                    ClientError::OutcomeUnknown(_) => "may not have",
                    _ => "has not",
                };
                let sentence = format!(
                    "The cluster {has_not} put the credential on its list. It is good all the same, unless this name was revoked, \
                     but `raft-client status` will not say when it ends soon. {error}\n"
                );
                output.stderr = sentence.into_bytes();
            }
        }
        Ok(output)
    }
}

/// Runs `raft-client credentials revoke`: tells the cluster to refuse this client name for good. The name need not be on the cluster's
/// list of credentials, but then it may be a typing error, so there is a warning.
async fn revoke(client: &mut Client, name: &str) -> Result<Output, ClientError> {
    // `None`: only reads the list.
    let listed = client.credentials(None).await?;
    let revoked = ListedCredential {
        name: name.to_owned(),
        is_revoked: true,
        ..ListedCredential::default()
    };
    client.credentials(Some(revoked)).await?;
    let sentence = format!(
        "Revoked {name:?}: no node accepts this credential any more. A node that is cut off or behind learns that later. \
         Join tokens that its owner has seen are still good: see raft-client secure tokens"
    );
    let mut output = Output::line(sentence.as_bytes());
    if !listed.iter().any(|it| it.name == name) {
        let sentence = format!(
            "{name:?} was not on the list of credentials: look whether you mean this name\n"
        );
        output.stderr = sentence.into_bytes();
    }
    Ok(output)
}

fn is_revoked(listed: &[ListedCredential], name: &str) -> bool {
    listed.iter().any(|it| it.is_revoked && it.name == name)
}

/// A line for each credential: its name, its role, and when it ends.
fn table(listed: &[ListedCredential]) -> Vec<u8> {
    let width = listed.iter().map(|it| it.name.len()).max().unwrap_or(0);
    let line = |it: &ListedCredential| match it.is_revoked {
        true => format!("{:width$}  revoked\n", it.name),
        false => format!(
            "{:width$}  {}  ends {}\n",
            it.name,
            it.role().name(),
            wire::date(it.ends_ms)
        ),
    };
    listed.iter().map(line).collect::<String>().into_bytes()
}

/// Reads the value of `--role`.
fn role(text: &str) -> Result<Role, String> {
    match Role::named(text) {
        Role::Unspecified => Err("it is reader, writer or admin".to_owned()),
        role => Ok(role),
    }
}
