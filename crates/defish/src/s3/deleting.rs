//! Deletes one file, or many at once.

use std::collections::BTreeMap;

use defish_core::limits::RECORDS;
use defish_core::model::{Delete, Deleted, Deletion, File, Order, Path};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use s3s::dto::{self, ETag, ObjectIdentifier};
use s3s::{S3Error, S3Result, s3_error};

use super::conditions::{Conditions, DELETE_IF_DATE, DELETE_IF_SIZE, precondition_failed};
use super::headers::{parse_date, whole_seconds};
use super::request::{Request, Response};
use super::{checks::Checks, xml::Xml};
use crate::node::Node;

/// How many files of one request are looked for at the same time.
const PARALLEL_LOOKUPS: usize = 32;

impl Node {
    /// Removes the file that was found at a path.
    pub async fn delete_one(
        &self,
        request: &Request,
        path: Path,
        found: Option<File>,
    ) -> S3Result<()> {
        let conditions = Conditions::of(request);
        if let Some(file) = &found {
            conditions.check_write(file)?;
        }
        // With a condition, the request also fails if the file is replaced before the command runs.
        let judged = found.as_ref().filter(|_| conditions.restrict_write());
        // `check_request` has refused a date that is not valid.
        let date = request.header(DELETE_IF_DATE).and_then(parse_date);
        let dated = judged.filter(|_| conditions.date_counts());
        let judged_date = dated.map(|it| whole_seconds(it.date));
        let wanted = ObjectIdentifier {
            key: request.key.clone(),
            e_tag: judged.map(|file| ETag::Strong(file.etag.clone())),
            last_modified_time: date.or(judged_date).map(Into::into),
            size: request.parse_header(DELETE_IF_SIZE)?,
            version_id: None,
        };
        let mut failed = self.delete(path, &[wanted], &[found]).await?;
        failed.remove(&0).map_or(Ok(()), Err)
    }

    /// Answers S3's DeleteObjects: removes the files that the request's body lists. The response says for each file that it is
    /// deleted, or why it stays. With `quiet`, the response has only the failures.
    pub async fn delete_many(&self, request: &mut Request, bucket: Path) -> Response {
        // A name that was damaged on its way may be that of another file.
        let http = &request.http;
        let checks = Checks::new(http.headers.clone(), http.trailing_headers.clone());
        let wanted: dto::Delete = request.xml(checks).await?;
        if wanted.objects.len() > RECORDS {
            let sentence = format!("one request deletes at most {RECORDS} files");
            return Err(s3_error!(MalformedXML, "{sentence}"));
        }
        let names = wanted.objects.iter().map(|it| &*it.key).collect();
        let found = self.find_all(&bucket.bucket, names).await?;
        let failed = self.delete(bucket, &wanted.objects, &found).await?;
        Xml::response("DeleteResult", |xml| {
            for (position, file) in wanted.objects.iter().enumerate() {
                let element = match failed.contains_key(&position) {
                    true => "Error",
                    false if wanted.quiet == Some(true) => continue,
                    false => "Deleted",
                };
                xml.group(element, |xml| {
                    xml.add_key(&file.key);
                    xml.add_if_any("VersionId", file.version_id.as_deref().unwrap_or_default());
                    if let Some(error) = failed.get(&position) {
                        xml.add("Code", error.code().as_str());
                        xml.add("Message", error.message().unwrap_or_default());
                    }
                });
            }
        })
    }

    async fn find_all(&self, bucket: &str, names: Vec<&str>) -> S3Result<Vec<Option<File>>> {
        let lookups = Vec::from_iter(names.into_iter().map(|it| self.index.find(bucket, it)));
        let lookups = stream::iter(lookups).buffered(PARALLEL_LOOKUPS);
        Ok(lookups.map_ok(|it| it.file).try_collect().await?)
    }

    /// Deletes the files `wanted` of a bucket; each may have a condition on its ETag, date or size. `found` has the lookup of each. One
    /// Raft command names the ids that were found, so that a file which is written in between is not deleted. Returns the errors of
    /// the files that stay, by their positions in `wanted`.
    async fn delete(
        &self,
        mut bucket: Path,
        wanted: &[ObjectIdentifier],
        found: &[Option<File>],
    ) -> S3Result<BTreeMap<usize, S3Error>> {
        // If none of the files exists, there is nothing to commit.
        if found.iter().all(Option::is_none) {
            return Ok(BTreeMap::new());
        }
        bucket.key.clear();
        let mut files = Vec::new();
        for (wanted, file) in wanted.iter().zip(found) {
            let file = file.as_ref().filter(|file| meets_condition(wanted, file));
            // No file has the id 0, so the command removes nothing for it, and reports its position as not removed.
            let (id, origin) = file.map_or((0, 0), |file| (file.id, file.origin()));
            let dated = file.filter(|_| wanted.last_modified_time.is_some());
            let (key, date) = (wanted.key.clone(), dated.map_or(0, |file| file.date));
            files.push(Deletion {
                key,
                id,
                origin,
                date,
            });
        }
        let bucket_name = bucket.bucket.clone();
        // The ticket lets this node repeat the command. If the client repeated its request instead, it might delete a newer file.
        let order = Order::Delete(Delete { bucket, files });
        let deleted: Deleted = self.index.append_once(order).await?;
        // Clients do not repeat a request after this error, so a person or a program can look at the newer file first.
        let conflict = "a conditional write has just replaced the file. It was not deleted: try again if you still want to delete it";
        let aborted = |it| (it as usize, s3_error!(OperationAborted, "{conflict}"));
        let mut errors = BTreeMap::from_iter(deleted.conflicts.into_iter().map(aborted));
        for position in deleted.not_removed.into_iter().map(|it| it as usize) {
            // A file that is missing, or that was replaced otherwise and has no condition, counts as deleted.
            if found[position].is_some() && has_condition(&wanted[position]) {
                // If the file also has a conflict, this error replaces that one.
                errors.insert(position, precondition_failed());
            }
        }
        // Look again: another request may have deleted the file first. Then this one succeeds, as it would have done a moment later.
        let names = errors.keys().map(|it| &*wanted[*it].key).collect();
        let files = self.find_all(&bucket_name, names).await;
        let mut files = files.unwrap_or_default().into_iter();
        errors.retain(|_, _| files.next() != Some(None));
        Ok(errors)
    }
}

fn has_condition(wanted: &ObjectIdentifier) -> bool {
    let (etag, date) = (&wanted.e_tag, &wanted.last_modified_time);
    etag.is_some() || date.is_some() || wanted.size.is_some() || names_other_version(wanted)
}

/// The only version that a file has is called `null`.
fn names_other_version(wanted: &ObjectIdentifier) -> bool {
    !matches!(wanted.version_id.as_deref(), None | Some("" | "null"))
}

/// Whether this is the file that a client wants to remove.
fn meets_condition(wanted: &ObjectIdentifier, file: &File) -> bool {
    let (etag, date) = (wanted.e_tag.as_ref(), wanted.last_modified_time.as_ref());
    let size = wanted.size.map(u64::try_from);
    etag.is_none_or(|it| ["*", &file.etag].contains(&it.value()))
        && date.is_none_or(|it| *it == dto::Timestamp::from(whole_seconds(file.date)))
        && size.is_none_or(|it| it == Ok(file.size))
        && !names_other_version(wanted)
}
