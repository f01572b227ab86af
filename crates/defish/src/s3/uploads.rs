//! Uploads in parts: how they begin, and how they become files.

use defish_core::limits::PARTS;
use defish_core::model::{
    BeginUpload, Complete, File, Headers, ListParts, Named, Order, Question, UploadPart,
    UploadParts, Why,
};
use md5::{Digest as _, Md5};
use s3s::S3Result;
use s3s::dto::{CompletedMultipartUpload, ETag};

use super::checks::{CHECKSUM_TYPE, as_header, combined, other_bytes};
use super::headers::{checksums, headers_to_keep, set, write_condition};
use super::request::{Request, Response};
use super::xml::Xml;
use crate::{hex, index::expect_kind, node::Node};

impl Node {
    /// Begins an upload in parts, and answers with its id. The log keeps the headers that the file will have. Among them is the type of its
    /// checksum: of all its bytes (`FULL_OBJECT`), or of the checksums of its parts (`COMPOSITE`).
    pub async fn begin_upload(&self, request: &Request) -> Response {
        let (path, mut file) = (
            self.path(&request.bucket, &request.key).await?,
            File::default(),
        );
        let algorithm = request.header("x-amz-checksum-algorithm");
        let default_type = algorithm.as_deref().map(|it| match it {
            "CRC64NVME" => "FULL_OBJECT".to_owned(),
            _ => "COMPOSITE".to_owned(),
        });
        let checksum_type = request.header(CHECKSUM_TYPE).or(default_type);
        file.headers = headers_to_keep(&request.http.headers);
        let type_header = checksum_type.map(|it| (CHECKSUM_TYPE.to_owned(), it.into_bytes()));
        file.headers.extend(type_header.clone());
        let begin = Order::BeginUpload(BeginUpload { path, file });
        let upload: Named = expect_kind(self.index.append_once(begin).await?)?;
        let mut response = Xml::response("InitiateMultipartUploadResult", |xml| {
            xml.add_path(request);
            xml.add("UploadId", upload.id);
        })?;
        if let Some(algorithm) = algorithm {
            set(&mut response.headers, "x-amz-checksum-algorithm", algorithm);
        }
        if let Some((name, value)) = type_header {
            set(&mut response.headers, &name, value);
        }
        Ok(response)
    }

    /// Makes a file of the parts of an upload that the body of the request lists. The log compares that list with the parts that have come.
    pub async fn complete_upload(&self, request: &mut Request) -> Response {
        let parts = listed_parts(request.xml().await?);
        let of = self.upload_of(request).await?;
        // As in S3, the ETag is the MD5 of the MD5s of the parts, followed by their number.
        let mut md5 = Md5::new();
        for part in &parts {
            md5.update(hex_simd::decode_to_vec(&part.etag).unwrap_or_default());
        }
        let mut complete = Complete {
            of,
            condition: write_condition(request),
            etag: format!("{}-{}", hex(md5.finalize()), parts.len()),
            parts,
            headers: Headers::new(),
        };
        self.add_checksum(&mut complete, request).await?;
        let named: Named = expect_kind(self.index.append_once(Order::Complete(complete)).await?)?;
        // The checksum is read from the file, since the upload may have been complete before this request.
        let file = self.index.find(&request.bucket, &request.key).await?.file;
        let file = file.filter(|file| file.id == named.id).unwrap_or_default();
        Xml::response("CompleteMultipartUploadResult", |xml| {
            xml.add("Location", format!("/{}/{}", request.bucket, request.key));
            xml.add_path(request);
            xml.add("ETag", format_args!("\"{}\"", named.etag));
            xml.add_checksums(checksums(&file));
        })
    }

    /// Computes the checksum of the file that an upload becomes, from those that the log has of its parts, and adds it to the file's
    /// headers. There is none if the parts have none. It is an error if the request expects another one.
    async fn add_checksum(&self, complete: &mut Complete, request: &Request) -> S3Result<()> {
        let (of, after, most) = (complete.of.clone(), 0, PARTS);
        let all_parts = Question::UploadParts(ListParts { of, after, most });
        let UploadParts {
            file, mut parts, ..
        } = match self.index.query(all_parts).await {
            // It may be complete, and its client asks once more.
            Err(error) if error.is(Why::NoSuchUpload) => return Ok(()),
            found => found?,
        };
        let position = |number: &u32| complete.parts.binary_search_by_key(number, |it| it.number);
        parts.retain(|part| position(&part.number).is_ok());
        let is_of_bytes = file
            .headers
            .get(CHECKSUM_TYPE)
            .is_some_and(|it| it == b"FULL_OBJECT");
        if let Some((name, sum)) = combined(&parts, is_of_bytes).and_then(|it| as_header(&it)) {
            if request
                .http
                .headers
                .get(&name)
                .is_some_and(|it| it.as_bytes() != sum)
            {
                return Err(other_bytes());
            }
            complete.headers.insert(name, sum);
        }
        Ok(())
    }
}

/// The numbers and ETags of the parts that a client lists.
fn listed_parts(list: CompletedMultipartUpload) -> Vec<UploadPart> {
    let mut parts: Vec<UploadPart> = Vec::new();
    for part in list.parts.unwrap_or_default() {
        let number = u32::try_from(part.part_number.unwrap_or(0)).unwrap_or(0);
        // Who has sent a part twice may name both: the later one counts.
        parts.pop_if(|it| it.number == number);
        parts.push(UploadPart {
            number,
            etag: part.e_tag.map(ETag::into_value).unwrap_or_default(),
            ..UploadPart::default()
        });
    }
    parts
}
