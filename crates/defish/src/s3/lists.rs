//! Lists of buckets, files, uploads and parts, page by page.

use defish_core::limits::PARTS;
use defish_core::model::{
    Buckets, List, ListParts, Listed, Listing, Path, Question, Reply, Role, UploadParts,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::{S3Result, s3_error};

use super::access::is_for;
use super::checks::{CHECKSUM_TYPE, as_header};
use super::headers::{checksums, last_modified, set};
use super::request::{Request, Response, upload_id};
use super::uploads::upload_of;
use super::xml::{Xml, date, is_forbidden};
use crate::{node::Node, reading::Reading};

/// The most names or parts on a page.
const PAGE: u32 = 1000;

/// Parameters that only a list of one bucket has. Some clients send others, such as `max-keys`, for the list of all buckets, too.
const BUCKET_PARAMS: [&str; 3] = ["list-type", "uploads", "versions"];

/// Encodes all but the characters that stay as they are in the path of an address.
pub const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

impl Node {
    /// Lists the buckets that the caller's key may use. A page has those whose names come after the `continuation-token`.
    pub async fn list_buckets(&self, request: &Request) -> Response {
        // The client has put the bucket into the name of the host. It would take this answer for an empty bucket.
        if BUCKET_PARAMS.iter().any(|it| request.has(it)) {
            let sentence = "the address names no bucket: let the client use path style";
            return Err(s3_error!(InvalidRequest, "{sentence}"));
        }
        let mut buckets = Default::default();
        if request.http.credentials.is_some() {
            // `""` means that no single bucket is checked.
            let path = self.authorize(&request.http, Role::Reader, "", "").await?;
            let key = self.current_key(&path.signer).await?;
            Buckets { buckets } = self.index.query(Question::Buckets(())).await?;
            buckets.retain(|name, _| is_for(&key, name));
        } else {
            // An unsigned request is the health check of a load balancer. It gets an empty list if the log answers a cheap question.
            self.index.query::<Reply>(Question::Status(())).await?;
        }
        let (prefix, after) = (request.param("prefix"), request.param("continuation-token"));
        let most = request.number_or("max-buckets", u32::MAX)? as usize;
        buckets.retain(|name, _| name.starts_with(prefix) && name.as_str() > after);
        Xml::response("ListAllMyBucketsResult", |xml| {
            xml.add_account("Owner");
            xml.group("Buckets", |xml| {
                for (name, bucket) in buckets.iter().take(most) {
                    xml.group("Bucket", |xml| {
                        xml.add("Name", name);
                        xml.add("CreationDate", date(bucket.date));
                    });
                }
            });
            // If more buckets follow, the last name of this page is the token for the next page.
            if buckets.len() > most
                && let Some(last) = buckets.keys().take(most).next_back()
            {
                xml.add("ContinuationToken", last);
            }
        })
    }

    /// Answers four S3 operations that list one page of a bucket: ListMultipartUploads, ListObjectVersions (each file has one version
    /// here), ListObjectsV2 and ListObjects. They differ mostly in the names of their query parameters and XML elements.
    pub async fn list_names(&self, request: &Request) -> Response {
        let (lists_uploads, lists_versions) = (request.has("uploads"), request.has("versions"));
        // A `_tag` is the name of an XML element, and a `_param` that of a query parameter. The page begins after the *marker*.
        let (root_tag, item_tag, marker_param, marker_tag) =
            match (lists_uploads, lists_versions, is_v2(request)) {
                (true, ..) => ("MultipartUploads", "Upload", "key-marker", "KeyMarker"),
                (_, true, _) => ("Versions", "Version", "key-marker", "KeyMarker"),
                (.., true) => ("Bucket", "Contents", "start-after", "StartAfter"),
                _ => ("Bucket", "Contents", "marker", "Marker"),
            };
        let (bucket_tag, limit_param, limit_tag) = match lists_uploads {
            true => ("Bucket", "max-uploads", "MaxUploads"),
            false => ("Name", "max-keys", "MaxKeys"),
        };
        let most = request.number_or(limit_param, PAGE)?.min(PAGE);
        let (prefix, after) = (request.param("prefix"), request.param(marker_param));
        let page: Listing = self.index.query(page_query(request, after, most)?).await?;
        Xml::response(&format!("List{root_tag}Result"), |xml| {
            xml.add(bucket_tag, &request.bucket);
            // `encoded` URL-encodes a name if the client has asked for that. Some clients decode the prefix of ListObjects, and boto3
            // does not. So it is encoded only if decoding would change it, or if XML forbids one of its characters.
            let needs_encoding = |it| is_forbidden(it) || "%+".contains(it);
            match marker_tag == "Marker" && !prefix.contains(needs_encoding) {
                true => xml.add("Prefix", prefix),
                false => xml.add("Prefix", encoded(request, prefix)),
            }
            if marker_tag != "StartAfter" || request.has(marker_param) {
                xml.add(marker_tag, encoded(request, after));
            }
            xml.add(limit_tag, most);
            xml.add("IsTruncated", page.more);
            xml.add_if_any("Delimiter", &encoded(request, request.param("delimiter")));
            if wants_encoding(request) {
                xml.add("EncodingType", "url");
            }
            add_paging(xml, request, &page, marker_tag);
            for listed in &page.files {
                xml.group(item_tag, |xml| add_listed(xml, request, listed));
            }
            for prefix in page.prefixes.iter().map(|it| encoded(request, it)) {
                xml.group("CommonPrefixes", |xml| xml.add("Prefix", prefix));
            }
        })
    }

    /// Answers S3's ListParts: one page of the parts that an unfinished multipart upload has so far, after `part-number-marker`.
    pub async fn list_parts(&self, request: &Request, path: Path) -> Response {
        let of = upload_of(request, path)?;
        let (upload, after) = (of.upload, request.number_or("part-number-marker", 0)?);
        let most = request.number_or("max-parts", PAGE)?.min(PAGE);
        let list = Question::UploadParts(ListParts { of, after, most });
        let mut page: UploadParts = self.index.query(list).await?;
        let last = page.parts.last().map_or(after, |it| it.number);
        Xml::response("ListPartsResult", |xml| {
            xml.add_path(request);
            xml.add("UploadId", upload);
            xml.add("PartNumberMarker", after);
            // Amazon's library for JavaScript asks for pages until this is missing. Others expect it on the last page, too.
            if last != after || !request.has("part-number-marker") {
                xml.add("NextPartNumberMarker", last);
            }
            xml.add("MaxParts", most);
            // As in the lists of names: a client that asks for no parts would repeat its request for ever.
            xml.add("IsTruncated", page.more && most > 0);
            for part in &page.parts {
                xml.group("Part", |xml| {
                    xml.add("PartNumber", part.number);
                    xml.add_date_and_etag(part.date, &part.etag);
                    xml.add("Size", part.size);
                    xml.add_checksums(as_header(&part.checksum));
                });
            }
            xml.add_account("Initiator");
            xml.add_account("Owner");
            xml.add("StorageClass", "STANDARD");
            // An open upload keeps its checksum algorithm in the field `etag`: see `Node::begin_upload`.
            xml.add_if_any("ChecksumAlgorithm", &page.file.etag.to_uppercase());
            xml.add_checksums(page.file.headers.remove_entry(CHECKSUM_TYPE));
        })
    }

    /// Answers S3's GetObjectAttributes: the ETag, the checksum and the size of a file. If the file came by a multipart upload,
    /// `file.parts` is not 0, and the answer also has one page of its parts, after the part number `x-amz-part-number-marker`.
    /// Part numbers begin at 1.
    pub async fn get_attributes(&self, request: &Request, reading: Reading) -> Response {
        let after = request.parse_header("x-amz-part-number-marker")?;
        // No file has more than `PARTS` parts, and the limit keeps the sums below from overflowing.
        let after = after.map_or(0, |it: u32| it.min(PARTS));
        let most = request.parse_header("x-amz-max-parts")?;
        let most = most.map_or(PAGE, |it: u32| it.min(PAGE));
        let (file, sums) = (&reading.file, checksums(&reading.file));
        let ids = reading.parts.iter().map(|(id, _)| *id);
        let ids: Vec<u64> = ids.skip(after as usize).take(most as usize).collect();
        // The size and the checksum of each part are in its record in the index.
        let mut records = self.index.parts(ids.clone()).await?;
        let page = Vec::from_iter(ids.iter().filter_map(|id| records.remove(id)));
        let mut response = Xml::response("GetObjectAttributesResponse", |xml| {
            xml.add("ETag", &file.etag);
            if !sums.is_empty() {
                xml.group("Checksum", |xml| xml.add_checksums(sums));
            }
            if file.parts > 0 {
                let last = after + page.len() as u32;
                xml.group("ObjectParts", |xml| {
                    xml.add("PartsCount", file.parts);
                    xml.add("PartNumberMarker", after);
                    xml.add("NextPartNumberMarker", last);
                    xml.add("MaxParts", most);
                    xml.add("IsTruncated", last < file.parts && most > 0);
                    for (number, part) in (after + 1..).zip(&page) {
                        xml.group("Part", |xml| {
                            xml.add("PartNumber", number);
                            xml.add("Size", part.size);
                            xml.add_checksums(as_header(&part.checksum));
                        });
                    }
                });
            }
            xml.add("StorageClass", "STANDARD");
            xml.add("ObjectSize", file.size);
        })?;
        set(&mut response.headers, "last-modified", last_modified(file));
        Ok(response)
    }
}

/// Converts an S3 listing request to a query of the file index: for at most `most` names after the name `marker`. A
/// `continuation-token` overrides `marker`; the token is the percent-encoded last name of the previous page.
fn page_query(request: &Request, marker: &str, most: u32) -> S3Result<Question> {
    Ok(Question::List(List {
        bucket: request.bucket.clone(),
        prefix: request.param("prefix").to_owned(),
        delimiter: request.param("delimiter").to_owned(),
        after: match request.param("continuation-token") {
            "" => marker.to_owned(),
            token => percent_decode_str(token).decode_utf8_lossy().into_owned(),
        },
        most,
        uploads: request.has("uploads"),
        // One name can have several multipart uploads, so their listing also goes on after an upload id. 0 means none.
        after_upload: match request.param("upload-id-marker") {
            "" => 0,
            id => upload_id(id)?,
        },
    }))
}

/// Whether a request wants ListObjectsV2.
fn is_v2(request: &Request) -> bool {
    request.param("list-type") == "2"
}

/// A name as it stands in a list: encoded as in an address, if the client wants that.
fn encoded(request: &Request, name: &str) -> String {
    match wants_encoding(request) {
        true => utf8_percent_encode(name, UNRESERVED).to_string(),
        false => name.to_owned(),
    }
}

fn wants_encoding(request: &Request) -> bool {
    request.param("encoding-type").eq_ignore_ascii_case("url")
}

/// Adds to the XML of an S3 listing what the client needs to ask for the next page. ListObjectsV2 uses a continuation token. The other
/// listings give the last name of this page, in the element `Next{marker}`, where `marker` is `Marker` or `KeyMarker`.
fn add_paging(xml: &mut Xml, request: &Request, page: &Listing, marker: &str) {
    if is_v2(request) {
        xml.add("KeyCount", page.files.len() + page.prefixes.len());
        if request.has("continuation-token") {
            xml.add("ContinuationToken", request.param("continuation-token"));
        }
    }
    if !page.more {
        return;
    }
    // The token is the last name. Clients send it back without decoding it, so it is percent-encoded whatever they ask for.
    let token = utf8_percent_encode(&page.last, UNRESERVED);
    match is_v2(request) {
        true => xml.add("NextContinuationToken", token),
        false => xml.add(&format!("Next{marker}"), encoded(request, &page.last)),
    }
    // `None` if the page ends with a common prefix, which has no upload id.
    let last_item = page.files.last().filter(|it| it.key == page.last);
    // Listings of uploads and of versions have a second marker. "null" is S3's version id of a file without versions.
    match last_item {
        _ if page.skipped_upload != 0 => xml.add("NextUploadIdMarker", page.skipped_upload),
        Some(last) if request.has("uploads") => xml.add("NextUploadIdMarker", last.file.id),
        _ if request.has("versions") => xml.add("NextVersionIdMarker", "null"),
        _ => {}
    }
}

/// Adds the XML fields of one item of an S3 listing: a file, or an unfinished multipart upload. The query parameters `uploads` and
/// `versions` tell which kind of listing the request is.
fn add_listed(xml: &mut Xml, request: &Request, Listed { key, file }: &Listed) {
    xml.add("Key", encoded(request, key));
    if request.has("uploads") {
        xml.add("UploadId", file.id);
        xml.add("Initiated", date(file.date));
        xml.add_account("Initiator");
    } else {
        xml.add_date_and_etag(file.date, &file.etag);
        xml.add("Size", file.size);
    }
    if request.has("versions") {
        // There is no versioning. "null" is S3's id for the only version of a file.
        xml.add("VersionId", "null");
        xml.add("IsLatest", true);
    }
    // ListObjectsV2 names the owner only on request.
    if !is_v2(request) || request.param("fetch-owner") == "true" {
        xml.add_account("Owner");
    }
    xml.add("StorageClass", "STANDARD");
}
