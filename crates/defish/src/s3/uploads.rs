//! Uploads in parts: how they begin, and how they become files.

use defish_core::limits::INLINE_BYTES;
use defish_core::model::{
    BeginUpload, Complete, Condition, File, Headers, ListParts, Named, Order, Path, Question,
    UploadOf, UploadPart, UploadParts, Why,
};
use md5::{Digest as _, Md5};
use prost::Message as _;
use s3s::dto::{CompletedMultipartUpload, CompletedPart, ETag};
use s3s::{S3Error, S3Result, s3_error};

use super::checks::{CHECKSUM_TYPE, Checks, FULL_OBJECT, as_header, checksum_mismatch, combined};
use super::conditions::Conditions;
use super::headers::{checksums, headers_to_keep, set};
use super::request::{Request, Response, location, upload_id};
use super::{storing::Put, xml::Xml};
use crate::checksum::{CHECKSUM_PREFIX, checksum_fields, checksum_names, crc_algorithm};
use crate::{health::Health, hex, node::Node};

impl Node {
    /// Answers S3's CreateMultipartUpload: records a new upload in the file index, through Raft, and returns its id. The record has
    /// the headers that the file will get. One of them is the type of the file's checksum: over all bytes (`FULL_OBJECT`), or over the
    /// checksums of the parts (`COMPOSITE`).
    pub async fn begin_upload(&self, request: &Request, path: Path) -> Response {
        let mut file = File::default();
        let algorithm = request.header("x-amz-checksum-algorithm");
        // S3's defaults: CRC64NVME exists only as `FULL_OBJECT`.
        let default_type = algorithm.map(|it| match &*it.to_uppercase() {
            "CRC64NVME" => FULL_OBJECT,
            _ => "COMPOSITE",
        });
        // Amazon's library for C writes the type in small letters.
        let checksum_type = request.header(CHECKSUM_TYPE).or(default_type);
        let checksum_type = checksum_type.map(|it| it.to_uppercase());
        let is_no_crc = algorithm.is_some_and(|it| crc_algorithm(&it.to_lowercase()).is_none());
        if is_no_crc && checksum_type.as_deref() == Some(FULL_OBJECT) {
            let sentence = "FULL_OBJECT needs a CRC, because only those can be joined from parts. No upload has begun";
            return Err(s3_error!(InvalidRequest, "{sentence}"));
        }
        // The library minio-go names its condition only here, so it is kept until the upload is completed.
        let condition = self.write_condition(request).await?.encode_to_vec();
        if condition.len() > INLINE_BYTES {
            let sentence = "the condition is too long for an ETag, and no upload has begun";
            return Err(s3_error!(InvalidArgument, "{sentence}"));
        }
        file.inline = Some(condition.into());
        // An open upload has no ETag. In its place it has the kind of checksum that parts get which come without one.
        file.etag = algorithm.unwrap_or_default().to_lowercase();
        file.headers = headers_to_keep(&request.http.headers);
        let type_header = checksum_type.map(|it| (CHECKSUM_TYPE.to_owned(), it.into_bytes()));
        file.headers.extend(type_header.clone());
        let begin = Order::BeginUpload(BeginUpload { path, file });
        let upload: Named = self.index.append_once(begin).await?;
        let mut response = Xml::response("InitiateMultipartUploadResult", |xml| {
            xml.add_path(request);
            xml.add("UploadId", upload.id);
        })?;
        // As in S3, the response confirms the algorithm and the type of the checksum.
        if let Some(algorithm) = algorithm {
            set(&mut response.headers, "x-amz-checksum-algorithm", algorithm);
        }
        if let Some((name, value)) = type_header {
            set(&mut response.headers, &name, value);
        }
        Ok(response)
    }

    /// The kind of checksum that the client has chosen at the beginning of the upload of this `part`. Empty: none.
    pub async fn checksum_of_upload(&self, part: &Put) -> S3Result<String> {
        let (mut path, upload) = (part.path.clone(), part.upload);
        let no_parts = |path| {
            let (of, after, most) = (UploadOf { path, upload }, 0, 0);
            Question::UploadParts(ListParts { of, after, most })
        };
        // The kind never changes, so the state of this node is enough if it knows the upload.
        if let Ok(UploadParts { file, .. }) = self.index.query_stale(no_parts(path.clone())).await {
            return Ok(file.etag);
        }
        // This node may also have missed that the bucket was made anew.
        path.created = 0;
        self.find(&mut path).await?;
        let UploadParts { file, .. } = self.index.query(no_parts(path)).await?;
        Ok(file.etag)
    }

    /// Answers S3's CompleteMultipartUpload: commits a Raft command that makes a file of the parts that the request's body lists. The
    /// file index checks that list against the uploaded parts when it applies the command.
    pub async fn complete(&self, request: &mut Request, path: Path) -> Response {
        let of = upload_of(request, path)?;
        // The other checksums in the headers are those of the file.
        let checks = Checks::of_md5(request.http.headers.clone());
        let list: CompletedMultipartUpload = request.xml(checks).await?;
        let mut listed = list.parts.unwrap_or_default();
        // Who has sent a part twice may name both: the later one counts.
        listed.reverse();
        listed.dedup_by_key(|it| it.part_number);
        listed.reverse();
        let parts = Vec::from_iter(listed.iter().map(number_and_etag));
        // As in S3, the ETag is the MD5 of the MD5s of the parts, followed by their number.
        let mut md5 = Md5::new();
        for part in &parts {
            md5.update(hex_simd::decode_to_vec(&part.etag).unwrap_or_default());
        }
        let etag = format!("{}-{}", hex(md5.finalize()), parts.len());
        let mut complete = Complete {
            of,
            condition: Condition::default(),
            etag: etag.clone(),
            parts,
            headers: Headers::new(),
        };
        // The condition is judged first. If the upload is still open afterwards, the judged file was not made by an earlier attempt.
        let condition = self.write_condition(request).await;
        // All that the answer needs is read before the command. If a later query failed, its error would say that nothing was changed.
        let mut file = match self.index.parts_of_upload(complete.of.clone()).await {
            // This may be a retry for an upload that is complete. Then the command gets the earlier answer, and else a refusal.
            Err(error) if error.is(Why::NoSuchUpload) => {
                complete.parts.clear();
                let file = self.index.find(&request.bucket, &request.key).await?.file;
                // If the file was replaced or deleted meanwhile, the answer has no checksum.
                let file = file.filter(|file| file.id == complete.of.upload);
                file.unwrap_or_default()
            }
            uploaded => {
                let UploadParts { file, parts, .. } = uploaded?;
                let kept = file.inline.clone().unwrap_or_default();
                let chosen = listed.iter().map(|it| uploaded_part(it, &parts));
                let chosen = chosen.collect::<S3Result<Vec<_>>>()?;
                // The log checks the order, too. But a list that repeats its parts could first keep this node busy for a minute.
                if !chosen.is_sorted_by_key(|it| it.number) {
                    let sentence =
                        "list the parts in the order of their numbers. Nothing was changed";
                    return Err(s3_error!(InvalidPartOrder, "{sentence}"));
                }
                self.refuse_lost_parts(&chosen).await?;
                let checksum = whole_checksum(request, &file, chosen).await?;
                complete.headers.extend(as_header(&checksum));
                complete.condition = match Conditions::of(request).restrict_write() {
                    true => condition?,
                    false => Condition::decode(kept).map_err(S3Error::internal_error)?,
                };
                file
            }
        };
        file.headers.extend(complete.headers.clone());
        let named: Named = self.index.append_once(Order::Complete(complete)).await?;
        // The log repeats its first answer to each later request, whatever parts that lists.
        if named.etag != etag {
            let sentence = "the upload is complete, with other parts. Nothing was changed";
            return Err(s3_error!(NoSuchUpload, "{sentence}"));
        }
        Xml::response("CompleteMultipartUploadResult", |xml| {
            xml.add(
                "Location",
                location(&request.http, &request.bucket, &request.key),
            );
            xml.add_path(request);
            xml.add("ETag", format_args!("\"{etag}\""));
            xml.add_checksums(checksums(&file));
        })
    }

    /// Fails if one of these parts has no good copy left. Otherwise an unreadable file could replace a good one.
    async fn refuse_lost_parts(&self, parts: &[UploadPart]) -> S3Result<()> {
        let health = Health::query(&self.index).await?;
        match health.describe_lost(&self.index, parts).await? {
            Some(lost) => Err(s3_error!(
                InvalidPart,
                "{lost}. Nothing was changed: upload the file again"
            )),
            None => Ok(()),
        }
    }
}

/// The S3 checksum that `file` gets from its `parts`, like `crc32=AAAAAA==`. It is empty if a part has no checksum.
///
/// # Errors
/// The request names another checksum or size.
async fn whole_checksum(
    request: &Request,
    file: &File,
    parts: Vec<UploadPart>,
) -> S3Result<String> {
    let size: u64 = parts.iter().map(|part| part.size).sum();
    let announced = request.parse_header("x-amz-mp-object-size")?;
    if announced.is_some_and(|it: u64| it != size) {
        let sentence = format!("the parts have {size} bytes, not the size that was announced");
        return Err(s3_error!(InvalidRequest, "{sentence}. Nothing was stored"));
    }
    // If a part has no checksum, the client's checksum is ignored. If all have one and they cannot be combined, it is refused.
    let can_verify = !parts.is_empty() && parts.iter().all(|it| !it.checksum.is_empty());
    // The client may have chosen the type when the upload began. `FULL_OBJECT`, the default, is a checksum of all bytes; the other
    // type is a checksum of the parts' checksums. A client that has chosen none may name either.
    let kind = file.headers.get(CHECKSUM_TYPE);
    let is_full_object = kind.is_none_or(|it| it == FULL_OBJECT.as_bytes());
    let of_sums = combined(&parts, false).filter(|_| kind.is_none());
    // Combining 10,000 CRCs takes seconds, and other requests must not wait for that.
    let computed = wire::task::spawn_blocking(move || combined(&parts, is_full_object));
    let computed = computed.await.map_err(S3Error::internal_error)?;
    // A checksum of checksums ends with a hyphen and the number of parts. Clients may leave that out.
    let all = computed.iter().chain(&of_sums);
    let accepted =
        Vec::from_iter(all.flat_map(|it| [it, it.split('-').next().unwrap_or_default()]));
    for name in checksum_names().filter(|_| can_verify) {
        let expected = request.header(&format!("{CHECKSUM_PREFIX}{name}"));
        if expected.is_some_and(|it| !accepted.contains(&&*format!("{name}={it}"))) {
            return Err(checksum_mismatch());
        }
    }
    Ok(computed.unwrap_or_default())
}

/// The upload that a request names.
pub fn upload_of(request: &Request, path: Path) -> S3Result<UploadOf> {
    upload_id(request.param("uploadId")).map(|upload| UploadOf { path, upload })
}

/// What the log needs to know of a part that a client lists.
fn number_and_etag(listed: &CompletedPart) -> UploadPart {
    UploadPart {
        number: u32::try_from(listed.part_number.unwrap_or(0)).unwrap_or(0),
        etag: listed.e_tag.as_ref().map_or("", ETag::value).to_owned(),
        ..UploadPart::default()
    }
}

/// Finds a part that a client lists among those that it has `uploaded`.
///
/// The log compares the ETags again. But the right part could arrive in between, and the file would then get the checksum of a wrong one.
fn uploaded_part(listed: &CompletedPart, uploaded: &[UploadPart]) -> S3Result<UploadPart> {
    let UploadPart { number, etag, .. } = number_and_etag(listed);
    let is_same = |part: &UploadPart| {
        let (name, sum) = part.checksum.split_once('=').unwrap_or_default();
        let fields = checksum_fields!(listed).into_iter();
        let mut listed_sum = fields.filter(|it| it.0 == name).flat_map(|it| it.1);
        part.etag == etag && listed_sum.all(|it| it.is_empty() || it == sum)
    };
    let sentence = "has not come, or has another ETag or checksum. Nothing was changed";
    match uploaded.binary_search_by_key(&number, |it| it.number) {
        Ok(position) if is_same(&uploaded[position]) => Ok(uploaded[position].clone()),
        _ => Err(s3_error!(InvalidPart, "part {number} {sentence}")),
    }
}
