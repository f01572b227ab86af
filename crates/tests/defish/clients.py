"""Uses the file store as programs do that know nothing of it: with boto3, from PyPI.

Takes the addresses of S3 on several nodes; the key comes from the environment. Ends with an error at the first thing that is not as
S3 has it."""

import base64
import concurrent.futures
import functools
import hashlib
import http.client
import json
import os
import sys
import urllib.error
import urllib.parse
import urllib.request
import zlib
from datetime import datetime, timedelta, timezone
from email.header import decode_header
from email.utils import format_datetime
from xml.etree import ElementTree

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.auth import HmacV1Auth, HmacV1QueryAuth, S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.client import Config
from botocore.exceptions import ClientError

# A node may wait a minute for its disks.
DEADLINE_S = 60
MIB = 1 << 20


def client(address):
    config = Config(retries={"max_attempts": 1}, read_timeout=DEADLINE_S)
    return boto3.client("s3", endpoint_url=address, region_name="us-east-1", config=config)


nodes = [client(address) for address in sys.argv[1:]]
one, other = nodes[0], nodes[-1]


def refused(code, call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        found = error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert code in found, f"{code} was expected, and {found} came"
        # A cache would take the Content-Length of a 304 for the length of the file.
        assert code != 304 or "content-length" not in error.response["ResponseMetadata"]["HTTPHeaders"]
        return error.response["Error"]
    raise AssertionError(f"{code} was expected, and it was done")


def body(answer):
    return answer["Body"].read()


def crc32(data):
    return base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()


def status_of(request):
    try:
        return urllib.request.urlopen(request, timeout=DEADLINE_S).status
    except urllib.error.HTTPError as error:
        return error.code


def send(method, path, headers=(), data=b"", presigned=False):
    """Makes a request that boto3 has no words for, and returns the status. The headers of a presigned one are not signed."""
    request = AWSRequest(method, sys.argv[1] + path, {} if presigned else dict(headers), b"" if presigned else data)
    signer = S3SigV4QueryAuth if presigned else S3SigV4Auth
    signer(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
    return status_of(urllib.request.Request(request.url, data, {**request.headers, **dict(headers)}, method=method))


def files():
    text = "Grüße".encode()
    put = one.put_object(Bucket="one", Key="a/ü +&?", Body=text, ContentType="text/plain", Metadata={"who": "me & you"})
    assert put["ETag"] == f'"{hashlib.md5(text).hexdigest()}"'
    got = other.get_object(Bucket="one", Key="a/ü +&?")
    assert (body(got), got["ContentType"], got["Metadata"]) == (text, "text/plain", {"who": "me & you"})
    refused("NoSuchKey", one.get_object, Bucket="one", Key="b")
    refused(404, one.head_object, Bucket="one", Key="b")
    refused(404, one.get_object, Bucket="one", Key="<Message>Policy condition")
    refused("NoSuchBucket", one.put_object, Bucket="none", Key="b", Body=b"")
    large = os.urandom(3 * MIB + 5)
    one.put_object(Bucket="one", Key="large", Body=large)
    for wanted, expected in [("0-9", large[:10]), ("1048570-2097160", large[1048570:2097161]), ("-7", large[-7:])]:
        got = other.get_object(Bucket="one", Key="large", Range=f"bytes={wanted}")
        assert body(got) == expected and got["ResponseMetadata"]["HTTPStatusCode"] == 206
        assert send("HEAD", "/one/large", {"Range": f"bytes={wanted}"}) == 206
    refused("InvalidRange", one.get_object, Bucket="one", Key="large", Range="bytes=9999999-")
    for ignored in ("bytes=0-1,5-6", "lines=3", "bytes=-"):
        assert body(one.get_object(Bucket="one", Key="large", Range=ignored)) == large
    # Who resumes a download gets the rest only of the same file.
    for known, status in [(got["ETag"], 206), (got["ResponseMetadata"]["HTTPHeaders"]["last-modified"], 206), ('"0"', 200)]:
        assert send("GET", "/one/large", {"Range": "bytes=5-", "If-Range": known}) == status, known
    refused("MetadataTooLarge", one.put_object, Bucket="one", Key="b", Body=b"", Metadata={"long": "x" * 3000})
    assert one.head_object(Bucket="one", Key="large")["ContentLength"] == len(large)
    refused("BadDigest", one.put_object, Bucket="one", Key="large", Body=b"x" * 5000, ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==")
    assert body(one.get_object(Bucket="one", Key="large")) == large
    one.copy_object(Bucket="one", Key="copy", CopySource={"Bucket": "one", "Key": "large"})
    one.delete_object(Bucket="one", Key="large")
    one.delete_object(Bucket="one", Key="large")
    refused("NoSuchKey", other.get_object, Bucket="one", Key="large")
    assert body(other.get_object(Bucket="one", Key="copy")) == large
    # Terraform writes a space in the source of a copy as a plus sign.
    assert send("PUT", "/one/spaced", {"x-amz-copy-source": urllib.parse.quote_plus("one/a/ü +&?")}) == 200
    # Amazon's library for C downloads a file by these two requests.
    assert one.get_object(Bucket="one", Key="spaced", PartNumber=1).get("ContentRange") == "bytes 0-6/7"
    one.put_object(Bucket="one", Key="empty", Body=b"")
    assert refused("InvalidRange", one.get_object, Bucket="one", Key="empty", Range="bytes=0-99")["ActualObjectSize"] == "0"
    assert send("GET", "/one/empty", {"Range": "bytes=-8"}) == 200
    one.put_object(Bucket="one", Key="digits", Body=b"123456789")
    assert refused("InvalidRange", one.get_object, Bucket="one", Key="digits", Range="bytes=9-")["ActualObjectSize"] == "9"
    copied = one.copy_object(Bucket="one", Key="summed", CopySource="one/digits", ChecksumAlgorithm="CRC32")
    assert copied["CopyObjectResult"]["ChecksumCRC32"] == crc32(b"123456789")
    # A copy onto itself gives a file another kind of checksum, or other metadata.
    in_place = {"Bucket": "one", "Key": "summed", "CopySource": "one/summed"}
    refused("InvalidRequest", one.copy_object, **in_place)
    refused("NotImplemented", one.copy_object, **in_place, MetadataDirective="REPLAEC")
    assert send("PUT", "/one/summed", {"x-amz-copy-source": "one/summed", "x-amz-checksum-algorithm": "SHA1", "If-Match": '"0"'}) == 412
    copied = one.copy_object(**in_place, MetadataDirective="replace", Metadata={"who": "me"})
    assert copied["CopyObjectResult"]["ChecksumCRC32"] == crc32(b"123456789")
    one.copy_object(**in_place, ChecksumAlgorithm="SHA256")
    got = other.get_object(Bucket="one", Key="summed", ChecksumMode="ENABLED")
    assert (body(got), got["Metadata"], "ChecksumSHA256" in got) == (b"123456789", {"who": "me"}, True), got
    refused("InvalidRequest", one.get_object, Bucket="one", Key="summed", PartNumber=1, Range="bytes=2-3")
    assert "Deleted" not in one.delete_objects(Bucket="one", Delete={"Objects": [{"Key": "summed", "VersionId": "7"}]})
    assert one.head_bucket(Bucket="one")["BucketRegion"] == "us-east-1"
    # The library for Go sends a second line of this header.
    lines = [("Content-Encoding", "gzip"), ("Content-Encoding", "aws-chunked"), ("Cache-Control", "private"), ("Cache-Control", "no-store")]
    address = urllib.parse.urlsplit(one.generate_presigned_url("put_object", Params={"Bucket": "one", "Key": "packed"}))
    connection = http.client.HTTPConnection(address.netloc, timeout=DEADLINE_S)
    connection.putrequest("PUT", f"{address.path}?{address.query}")
    for name, value in [*lines, ("Content-Length", "0")]:
        connection.putheader(name, value)
    connection.endheaders()
    assert connection.getresponse().status == 200
    got = other.head_object(Bucket="one", Key="packed")
    assert (got.get("ContentEncoding"), got["CacheControl"]) == ("gzip", "private,no-store"), got
    for encodings in ("gzip,br", "gzip, br"):
        one.put_object(Bucket="one", Key="packed", Body=b"", ContentEncoding=encodings)
        got = other.head_object(Bucket="one", Key="packed")
        assert got["ContentEncoding"] == encodings, got
    assert other.get_object_attributes(Bucket="one", Key="packed", ObjectAttributes=["ETag"])["LastModified"] == got["LastModified"]
    # boto3 takes only ASCII in `Metadata`. It sends other headers as UTF-8, and reads them as Latin-1.
    unchecked, metadata = client(sys.argv[1]), {"x-amz-meta-who": "Zoë", "x-amz-meta-where": "日本"}
    unchecked.meta.events.register("before-call.s3", lambda params, **_: params["headers"].update(metadata))
    unchecked.put_object(Bucket="one", Key="packed", Body=b"")
    got = other.head_object(Bucket="one", Key="packed")
    assert (got["Metadata"]["who"], decode_header(got["Metadata"]["where"])) == ("Zoë", [("日本".encode(), "utf-8")]), got
    # Other clients get the bytes that were sent.
    for agent in ("rclone/v1.60", "aiobotocore/2.12.1 md/Botocore#1.34.51 ua/2.0 lang/python#3.11.8"):
        got = answer_to("GET", one.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "packed"}), {"User-Agent": agent})
        assert {name: got.getheader(name).encode("latin-1").decode() for name in metadata} == metadata
    # These would read the bytes as Latin-1, and could not write them again.
    for agent in ("aws-sdk-js/3.893.0 ua/2.1 lang/js", "Hadoop 3.4.1, aws-sdk-java/2.57.12"):
        got = answer_to("GET", one.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "packed"}), {"User-Agent": agent})
        assert decode_header(got.getheader("x-amz-meta-who")) == [("Zoë".encode(), "utf-8")]


def one_chunk(data, trailer, checksum):
    return b"%x\r\n%b\r\n0\r\n%b:%b\r\n\r\n" % (len(data), data, trailer.encode(), checksum.encode())


def put_chunks(key, encoded, size, trailer):
    """Sends a body in the encoding aws-chunked, and returns the status."""
    headers = {"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": str(size), "x-amz-trailer": trailer}
    request = AWSRequest("PUT", f"{sys.argv[1]}/one/{key}", headers)
    request.context["checksum"] = {"request_algorithm": {"in": "trailer"}}
    S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
    return status_of(urllib.request.Request(request.url, encoded, dict(request.headers), method="PUT"))


def chunks():
    """The library for Go sends a whole file as one chunk, and its checksum after it."""
    large = os.urandom(20 * MIB)
    whole = one_chunk(large, "x-amz-checksum-crc32", crc32(large))
    # It breaks off in the middle or before the checksum, or has another checksum.
    for data, status in [(whole[:MIB], 400), (whole[:-38], 400), (whole[:-12] + b"AAAAAA==\r\n\r\n", 400), (whole, 200)]:
        refused(404, other.head_object, Bucket="one", Key="chunk")
        assert put_chunks("chunk", data, len(large), "x-amz-checksum-crc32") == status, len(data)
    assert body(other.get_object(Bucket="one", Key="chunk")) == large
    # The checksum is announced, but a body without chunks cannot have it.
    assert send("PUT", "/one/chunk", {"x-amz-trailer": "x-amz-checksum-crc32"}, b"unchecked") == 400
    assert send("PUT", "/one/chunk", {"x-amz-trailer": "crc32"}, b"unchecked") == 501
    # A proxy has dropped the length. Then only a signed hash shows that the body is whole.
    signed = AWSRequest("PUT", sys.argv[1] + "/one/chunk", data=large[:MIB])
    S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(signed)
    assert answer_to("PUT", signed.url, signed.headers, iter([large[:MIB]])).status == 200
    assert answer_to("PUT", signed.url, signed.headers, iter([large[:5000]])).status == 400
    unsigned = one.generate_presigned_url("put_object", Params={"Bucket": "one", "Key": "chunk"})
    assert answer_to("PUT", unsigned, {"Transfer-Encoding": "chunked"}, b"1\r\nx\r\n0\r\n\r\n").status == 411
    assert body(other.get_object(Bucket="one", Key="chunk")) == large[:MIB]


def conditions():
    etag = one.put_object(Bucket="one", Key="c", Body=b"1")["ETag"]
    refused(304, other.get_object, Bucket="one", Key="c", IfNoneMatch=etag)
    # s3fs chooses its exceptions by these words.
    assert "pre-conditions" in refused(412, other.get_object, Bucket="one", Key="c", IfMatch='"0"')["Message"]
    assert refused(412, other.put_object, Bucket="one", Key="c", Body=b"2", IfNoneMatch="*")["Condition"] == "If-None-Match"
    refused(412, other.put_object, Bucket="one", Key="c", Body=b"2", IfMatch='"0"')
    other.put_object(Bucket="one", Key="c", Body=b"2", IfMatch=etag)
    refused(412, other.delete_object, Bucket="one", Key="c", IfMatch=etag)
    one.put_object(Bucket="one", Key="any", Body=b"")
    assert "Errors" not in one.delete_objects(Bucket="one", Delete={"Objects": [{"Key": "any", "ETag": "*"}]})
    refused(404, other.head_object, Bucket="one", Key="any")
    etag = one.put_object(Bucket="one", Key="dated", Body=b"old")["ETag"]
    past, future = "Sat, 01 Jan 2000 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
    for method in ("PUT", "DELETE"):
        for status, header, value in [
            (412, "If-Unmodified-Since", past),
            (400, "If-Unmodified-Since", "yesterday"),
            (412, "If-None-Match", f'"0", {etag}'),
            (412, "If-Match", '"0", "1"'),
            (400, "If-Match", '""'),
            (400, "If-None-Match", ""),
            (400, "If-Unmodified-Since", ""),
        ]:
            assert send(method, "/one/dated", {header: value}) == status, (method, header, value)
    assert body(other.get_object(Bucket="one", Key="dated")) == b"old"
    assert [send("GET", "/one/dated", {"If-Unmodified-Since": date}) for date in (past, "yesterday")] == [412, 200]
    for date in ("Fri, 1 Jan 2100 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 UTC", "Fri, 01 Jan 2100 01:00:00 +0100"):
        assert send("GET", "/one/dated", {"If-Modified-Since": date}) == 304, date
        assert send("PUT", "/one/dated-copy", {"x-amz-copy-source": "one/dated", "x-amz-copy-source-if-unmodified-since": date}) == 200
    assert send("DELETE", "/one/dated-copy") == 204
    assert send("PUT", "/one/dated", {"If-Match": f'"0", {etag}'}, b"new") == 200
    assert send("PUT", "/one/dated", {"If-Unmodified-Since": future}, b"newer") == 200
    assert send("DELETE", "/one/dated", {"If-Unmodified-Since": future}) == 204
    # The library minio-go names its condition only at the beginning of an upload.
    etag = one.put_object(Bucket="one", Key="begun", Body=b"old")["ETag"]
    for condition in ({"If-None-Match": "*"}, {"If-Match": '"0"'}, {"If-Match": etag}):
        assert send("POST", "/one/begun?uploads=", {**condition, "x-amz-checksum-type": "full_object"}) == 200
        upload = {"Bucket": "one", "Key": "begun", "UploadId": other.list_multipart_uploads(Bucket="one")["Uploads"][0]["UploadId"]}
        parts = {"Parts": [{"PartNumber": 1, "ETag": other.upload_part(**upload, PartNumber=1, Body=b"new")["ETag"]}]}
        if etag in condition.values():
            other.complete_multipart_upload(**upload, MultipartUpload=parts, ChecksumCRC32=crc32(b"new"))
        else:
            refused(412, other.complete_multipart_upload, **upload, MultipartUpload=parts)
            other.abort_multipart_upload(**upload)
    assert body(one.get_object(Bucket="one", Key="begun")) == b"new"
    # Of eight who want the lock, one gets it.
    for turn in range(25):

        def wants(number, turn=turn):
            try:
                nodes[number % len(nodes)].put_object(Bucket="one", Key=f"lock{turn}", Body=str(number), IfNoneMatch="*")
                return number
            except ClientError as error:
                assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 412, error

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            winners = [it for it in pool.map(wants, range(8)) if it is not None]
        assert len(winners) == 1, winners
        assert body(one.get_object(Bucket="one", Key=f"lock{turn}")) == str(winners[0]).encode()


def at_once(*calls):
    """Makes these requests at the same time, and returns the error code of each, or "ok"."""

    def outcome(call):
        try:
            return call().get("Errors", [{"Code": "ok"}])[0]["Code"]
        except ClientError as error:
            return error.response["Error"]["Code"]

    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        return tuple(pool.map(outcome, calls))


def races():
    """Two requests for one file have the outcomes of one order or the other, unless one hears that it has changed nothing."""
    lease = {"Bucket": "one", "Key": "lease"}
    write = functools.partial(one.put_object, **lease, Body=b"new")
    deletes = [
        functools.partial(other.delete_object, **lease),
        functools.partial(other.delete_objects, Bucket="one", Delete={"Objects": [{"Key": "lease"}]}),
    ]
    copy = functools.partial(other.copy_object, **lease, CopySource="one/lease", MetadataDirective="REPLACE")
    for turn in range(30):
        renew = functools.partial(write, IfMatch=one.put_object(**lease, Body=b"old")["ETag"])
        seen = (*at_once(renew, deletes[turn % 2]), send("HEAD", "/one/lease"))
        assert seen in [("ok", "ok", 404), ("NoSuchKey", "ok", 404), ("ok", "OperationAborted", 200)], seen
        release = {**lease, "IfMatch": one.put_object(**lease, Body=b"old")["ETag"]}
        assert at_once(*(functools.partial(it.delete_object, **release) for it in (one, other))) == ("ok", "ok")
        one.put_object(**lease, Body=b"old")
        assert at_once(write, deletes[turn % 2]) == ("ok", "ok")
        one.put_object(**lease, Body=b"old")
        seen = at_once(write, functools.partial(copy, ChecksumAlgorithm=["CRC32", "SHA1"][turn % 2]))
        assert seen in [("ok", "ok"), ("ok", "ServiceUnavailable")], seen
        assert body(one.get_object(**lease)) == b"new"
        # Whoever adds a checksum keeps the metadata that is there.
        add_checksum = functools.partial(one.copy_object, **lease, CopySource="one/lease", ChecksumAlgorithm="SHA1")
        seen = at_once(functools.partial(copy, Metadata={"who": "me"}), add_checksum)
        assert seen[0] != "ok" or one.head_object(**lease)["Metadata"] == {"who": "me"}, seen
        # A repeated request to complete an upload does not fail because of the file that the first one has made.
        etags = one.head_object(**lease)["ETag"] + ', "other"'
        upload = {**lease, "UploadId": one.create_multipart_upload(**lease)["UploadId"]}
        parts = [{"PartNumber": 1, "ETag": one.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}]
        ending = {**upload, "MultipartUpload": {"Parts": parts}, "IfMatch": etags}
        assert at_once(*(functools.partial(it.complete_multipart_upload, **ending) for it in (one, other))) == ("ok", "ok")


def listings():
    one.create_bucket(Bucket="names")
    names = sorted([f"{folder}/{number:02}" for folder in ("a", "b", "ü") for number in range(30)] + ["B", "top"], key=str.encode)
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda name: one.put_object(Bucket="names", Key=name, Body=b""), names))
    for version in ("list_objects_v2", "list_objects"):
        pages = other.get_paginator(version).paginate(Bucket="names", PaginationConfig={"PageSize": 7})
        assert [it["Key"] for page in pages for it in page["Contents"]] == names
        pages = other.get_paginator(version).paginate(Bucket="names", Delimiter="/", PaginationConfig={"PageSize": 2})
        pages = list(pages)
        assert [it["Key"] for page in pages for it in page.get("Contents", [])] == ["B", "top"]
        assert [it["Prefix"] for page in pages for it in page.get("CommonPrefixes", [])] == ["a/", "b/", "ü/"]
    # The library for Java decodes the prefix of an answer, and asks for the next page with it.
    for listing in (other.list_objects, other.list_objects_v2, other.list_object_versions):
        for prefix in ("c++ %3A/", "not in XML \x01/", "not in XML \ufffe/"):
            assert urllib.parse.unquote_plus(listing(Bucket="names", Prefix=prefix, EncodingType="url")["Prefix"]) == prefix
        for asked, answer in [("URL", ("url", "c%2B%2B")), ("unknown", (None, "c++"))]:
            page = listing(Bucket="names", Prefix="c++", EncodingType=asked)
            assert (page.get("EncodingType"), page["Prefix"]) == answer, page
    refused("BucketNotEmpty", one.delete_bucket, Bucket="names")
    gone = one.delete_objects(Bucket="names", Delete={"Objects": [{"Key": name} for name in names + ["none"]]})
    assert len(gone["Deleted"]) == len(names) + 1 and "Errors" not in gone
    one.delete_bucket(Bucket="names")
    refused(404, other.head_bucket, Bucket="names")


def uploads():
    large = os.urandom(21 * MIB + 3)
    with open("large", "wb") as file:
        file.write(large)
    config = TransferConfig(multipart_threshold=8 * MIB, multipart_chunksize=8 * MIB)
    one.upload_file("large", "one", "parts", Config=config)
    other.download_file("one", "parts", "again", Config=config)
    with open("again", "rb") as file:
        assert file.read() == large
    assert one.head_object(Bucket="one", Key="parts")["ETag"].endswith('-3"')
    assert "CommonPrefixes" not in one.list_multipart_uploads(Bucket="one", Delimiter="r")
    assert body(other.get_object(Bucket="one", Key="parts", Range="bytes=8388600-8388700")) == large[8388600:8388701]
    upload = {"Bucket": "one", "Key": "half", "UploadId": one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]}
    small = other.upload_part(**upload, PartNumber=2, Body=b"small")
    copied = other.upload_part_copy(**upload, PartNumber=1, CopySource="one/parts", CopySourceRange="bytes=3-6000002")
    assert [it["Size"] for it in one.list_parts(**upload)["Parts"]] == [6000000, 5]
    assert not one.list_parts(**upload, MaxParts=0)["IsTruncated"], "a client would ask for the same page for ever"
    # Amazon's library for JavaScript goes on until the marker is missing.
    pages = one.list_parts(**upload), one.list_parts(**upload, PartNumberMarker=2)
    assert [page.get("NextPartNumberMarker") for page in pages] == [2, None]
    attributes = one.get_object_attributes(Bucket="one", Key="parts", ObjectAttributes=["ObjectParts"], MaxParts=0)
    assert not attributes["ObjectParts"]["IsTruncated"]
    assert [it["Key"] for it in one.list_multipart_uploads(Bucket="one")["Uploads"]] == ["half"]
    parts = [{"PartNumber": 1, "ETag": copied["CopyPartResult"]["ETag"]}, {"PartNumber": 2, "ETag": small["ETag"]}]
    wrong = [parts[0], {"PartNumber": 2, "ETag": '"0123"'}]
    refused("InvalidPart", one.complete_multipart_upload, **upload, MultipartUpload={"Parts": wrong})
    # A list that repeats its parts is refused before sizes and checksums are added up.
    refused("InvalidPartOrder", one.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts * 2}, MpuObjectSize=1)
    one.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    refused("NoSuchUpload", other.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts[:1]})
    assert body(other.get_object(Bucket="one", Key="half")) == large[3:6000003] + b"small"
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="SHA256")["UploadId"]
    only = one.upload_part(**upload, PartNumber=1, Body=b"small", ChecksumAlgorithm="SHA256")
    whole = {**upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": only["ETag"]}]}}
    refused("InvalidRequest", one.complete_multipart_upload, **whole, MpuObjectSize=6)
    refused("BadDigest", one.complete_multipart_upload, **whole, ChecksumCRC32="AAAAAA==")
    sum_of_sums = base64.b64encode(hashlib.sha256(hashlib.sha256(b"small").digest()).digest()).decode()
    assert one.complete_multipart_upload(**whole, MpuObjectSize=5, ChecksumSHA256=sum_of_sums)["ChecksumSHA256"] == f"{sum_of_sums}-1"
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]
    only = one.upload_part(**upload, PartNumber=1, Body=b"small", ChecksumAlgorithm="CRC32")
    wrong = [{"PartNumber": 1, "ETag": only["ETag"], "ChecksumCRC32": crc32(b"other")}]
    refused("InvalidPart", one.complete_multipart_upload, **upload, MultipartUpload={"Parts": wrong})
    # A client that has lost the answer asks again.
    for node in (one, other):
        done = node.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": only["ETag"]}]})
        assert (done["ChecksumType"], done["ChecksumCRC32"]) == ("FULL_OBJECT", crc32(b"small"))
    # A copied part gets the kind of checksum that its upload has, and not that of its source.
    whole["UploadId"] = upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="SHA256")["UploadId"]
    other.upload_part_copy(**upload, PartNumber=1, CopySource="one/half")
    one.complete_multipart_upload(**whole, ChecksumSHA256=sum_of_sums)
    # Without a type, a checksum of the checksums is verified, too.
    whole["UploadId"] = upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]
    one.upload_part(**upload, PartNumber=1, Body=b"small", ChecksumAlgorithm="SHA256")
    refused("BadDigest", one.complete_multipart_upload, **whole, ChecksumSHA256="A" * 43 + "=")
    one.complete_multipart_upload(**whole, ChecksumSHA256=sum_of_sums)
    # No checksum of all bytes can be computed from this part, so none is taken for right.
    begun = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="crc64nvme")
    assert begun["ChecksumType"] == "FULL_OBJECT"
    one.abort_multipart_upload(Bucket="one", Key="half", UploadId=begun["UploadId"])
    assert send("POST", "/one/half?uploads=", {"x-amz-checksum-type": "FULL-OBJECT"}) == 501
    for kind in ("SHA1", "SHA256"):
        refused("InvalidRequest", one.create_multipart_upload, Bucket="one", Key="half", ChecksumAlgorithm=kind, ChecksumType="FULL_OBJECT")
    begun = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    whole["UploadId"] = upload["UploadId"] = begun["UploadId"]
    one.upload_part(**upload, PartNumber=1, Body=b"small", ChecksumAlgorithm="SHA256")
    refused("BadDigest", one.complete_multipart_upload, **whole, ChecksumCRC32="AAAAAA==")
    # A client that resumes the upload learns which checksums its parts need.
    listed = other.list_parts(**upload)
    assert (listed["ChecksumAlgorithm"], listed["ChecksumType"]) == ("CRC32", "FULL_OBJECT")
    # An empty last part has no range.
    parts = [(1, large[: 5 * MIB]), (2, b"")]
    parts = [{"PartNumber": n, "ETag": one.upload_part(**upload, PartNumber=n, Body=data)["ETag"]} for n, data in parts]
    one.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert "ContentRange" not in one.get_object(Bucket="one", Key="half", PartNumber=2)
    # A part that comes without a checksum gets that of its upload, so the checksum of the file is verified.
    begun = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    whole["UploadId"] = begun["UploadId"]
    assert send("PUT", f"/one/half?partNumber=1&uploadId={whole['UploadId']}", data=b"small") == 200
    refused("BadDigest", one.complete_multipart_upload, **whole, ChecksumCRC32=crc32(b"other"))
    assert one.complete_multipart_upload(**whole, ChecksumCRC32=crc32(b"small"))["ChecksumCRC32"] == crc32(b"small")
    # A file without a checksum has no type of checksum, and gives none to its copy.
    whole["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half", ChecksumType="COMPOSITE")["UploadId"]
    assert send("PUT", f"/one/half?partNumber=1&uploadId={whole['UploadId']}", data=b"small") == 200
    assert "ChecksumType" not in one.complete_multipart_upload(**whole)
    one.copy_object(Bucket="one", Key="half", CopySource="one/half", ChecksumAlgorithm="CRC32")
    assert one.head_object(Bucket="one", Key="half", ChecksumMode="ENABLED")["ChecksumType"] == "FULL_OBJECT"
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half", ContentType="multipart/mixed; boundary=a")["UploadId"]
    one.abort_multipart_upload(**upload)
    refused("NoSuchUpload", one.upload_part, **upload, PartNumber=1, Body=b"late")
    for name in ("not in XML \x01", "not in XML \ufffe"):
        refused("NoSuchKey", one.get_object, Bucket="one", Key=name)
        one.upload_file("large", "one", name, Config=config)
        assert other.head_object(Bucket="one", Key=name)["ContentLength"] == len(large)
        one.delete_object(Bucket="one", Key=name)
        assert one.delete_objects(Bucket="one", Delete={"Objects": [{"Key": name}]})["Deleted"] == [{}]


def checksums():
    """Each kind is verified, stored and given back: in a PUT, a copy, a form, a trailer and an upload in parts."""
    digits = b"123456789"
    # From the Python packages awscrt and xxhash.
    sums = {"CRC32C": "4waSgw==", "CRC64NVME": "rosUhgp5mIg=", "XXHASH3": "ctyxi2ehff8=", "XXHASH64": "jLhB20DmroM="}
    sums |= {"CRC32": crc32(digits), "XXHASH128": "MxGUd+3l3NXpcWQnaB1YYA=="}
    sums |= {kind: base64.b64encode(hashlib.new(kind, digits).digest()).decode() for kind in ("MD5", "SHA1", "SHA256", "SHA512")}
    file = {"Bucket": "one", "Key": "summed"}
    for kind, right in sums.items():
        field, header, wrong = f"Checksum{kind}", f"x-amz-checksum-{kind.lower()}", "A" + right[1:]
        refused("BadDigest", one.put_object, **file, Body=digits, **{field: wrong})
        put = one.put_object(**file, Body=digits, **{field: right})
        copied = one.copy_object(Bucket="one", Key="summed again", CopySource=file)["CopyObjectResult"]
        for answer in (put, copied, other.head_object(**file, ChecksumMode="ENABLED")):
            assert (answer[field], answer.get("ChecksumType")) == (right, "FULL_OBJECT"), answer
        assert [post_form("summed", digits.decode(), **{header: it}) for it in (wrong, right)] == [400, 204], kind
        assert [put_chunks("summed", one_chunk(digits, header, it), len(digits), header) for it in (wrong, right)] == [400, 200], kind

        upload = {**file, "UploadId": one.create_multipart_upload(**file, ChecksumAlgorithm=kind)["UploadId"]}
        assert send("PUT", f"/one/summed?partNumber=1&uploadId={upload['UploadId']}", data=digits) == 200
        [part] = other.list_parts(**upload)["Parts"]
        part = {name: part[name] for name in ("PartNumber", "ETag", field)}
        assert part[field] == right, part
        refused("InvalidPart", one.complete_multipart_upload, **upload, MultipartUpload={"Parts": [{**part, field: wrong}]})
        whole = one.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})[field]
        assert whole == right if kind == "CRC64NVME" else whole.endswith("-1"), whole


def addresses():
    address = one.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "c"})
    assert urllib.request.urlopen(address, timeout=DEADLINE_S).read() == b"2"
    assert status_of(address + "&response-content-type=text/html" * 2) in (400, 403)
    # An address for one upload copies nothing, unless its signer has asked for that.
    assert send("PUT", "/one/shared", {"x-amz-copy-source": "one/c"}, presigned=True) == 403
    assert send("PUT", "/one/shared?x-amz-copy-source=one%2Fc", presigned=True) == 200
    assert body(other.get_object(Bucket="one", Key="shared")) == b"2"
    assert send("PUT", "/one/shared?x-amz-checksum-crc32=y%2FQ5Jg%3D%3D", data=b"not 123456789", presigned=True) == 400
    assert send("PUT", "/one/shared", {"content-type": b"text/html;\xff"}, presigned=True) == 400
    assert send("PUT", "/one/shared?x-amz-meta-who=me", presigned=True) == 200
    assert other.head_object(Bucket="one", Key="shared")["Metadata"] == {"who": "me"}
    refused("NotImplemented", one.put_bucket_versioning, Bucket="one", VersioningConfiguration={"Status": "Enabled"})
    refused("NotImplemented", one.put_object, Bucket="one", Key="c", Body=b"", ServerSideEncryption="AES256")
    stranger = boto3.client("s3", endpoint_url=sys.argv[1], region_name="us-east-1", aws_access_key_id="me", aws_secret_access_key="me")
    refused("InvalidAccessKeyId", stranger.list_buckets)


def presign(signer, method, path, headers=()):
    request = AWSRequest(method, sys.argv[1] + path, dict(headers))
    signer.add_auth(request)
    return request.url


def answer_to(method, address, headers=(), data=b""):
    """Adds no Content-Type, and follows no redirect."""
    address = urllib.parse.urlsplit(address)
    connection = http.client.HTTPConnection(address.netloc, timeout=DEADLINE_S)
    connection.request(method, f"{address.path}?{address.query}".removesuffix("?"), data, dict(headers))
    return connection.getresponse()


def signed_answer(method, path, headers):
    request = AWSRequest(method, sys.argv[1] + path, headers)
    S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
    return answer_to(method, request.url, request.headers)


def code_of(answer):
    return ElementTree.fromstring(answer.read()).findtext("Code")


def spelling():
    """Some libraries know the names of headers only as Amazon writes them."""
    kept = ["Cache-Control", "Content-Disposition", "Content-Encoding", "Content-Language", "Content-Type", "Expires", "x-amz-meta-who"]
    signer = S3SigV4QueryAuth(boto3.Session().get_credentials(), "s3", "us-east-1")
    sent = dict.fromkeys(kept, "text")
    stored = answer_to("PUT", presign(signer, "PUT", "/one/spelt", sent), sent, b"meow")
    assert {"Content-Length", "Date", "ETag"} <= set(stored.headers.keys()), stored.headers
    got = answer_to("GET", presign(signer, "GET", "/one/spelt"), {"Range": "bytes=1-"})
    assert {*kept, "Accept-Ranges", "Content-Length", "Content-Range", "ETag", "Last-Modified"} <= set(got.headers.keys()), got.headers
    assert "StartAfter" not in one.list_objects_v2(Bucket="one")


def signed_headers():
    key = boto3.Session().get_credentials()
    version_2, version_4 = HmacV1QueryAuth(key), S3SigV4QueryAuth(key, "s3", "us-east-1")
    mine, yours = {"x-amz-meta-who": "me"}, {"x-amz-meta-who": "you"}
    # As boto3 signs, as the libraries for JavaScript and PHP do, and as that for Ruby does.
    for signer, query, signed in [(version_2, "", mine), (version_4, "?x-amz-meta-who=me", mine), (version_4, "?x-amz-meta-who=me", {})]:
        address = presign(signer, "PUT", "/one/signed" + query, signed)
        for sent in ({}, mine):
            assert answer_to("PUT", address, sent).status == 200, (address, sent)
            assert other.head_object(Bucket="one", Key="signed")["Metadata"] == {"who": "me"}
        assert answer_to("PUT", address, yours).status == 403
        assert answer_to("PUT", address.replace("who=me", "who=you")).status == 403
        assert answer_to("PUT", address + "&x-amz-copy-source=one%2Fc").status == 403
    assert answer_to("PUT", presign(version_2, "PUT", "/one/signed", {"x-amz-meta-empty": ""})).status == 200
    # A service may also give out signed headers. Their owner must not get more than the one upload.
    request = AWSRequest("PUT", sys.argv[1] + "/one/signed", mine, b"")
    S3SigV4Auth(key, "s3", "us-east-1").add_auth(request)
    for added, status in [({"x-amz-cf-id": "proxy"}, 200), ({"x-amz-copy-source": "one/c"}, 403), ({"x-amz-meta-more": "1"}, 403)]:
        assert answer_to("PUT", request.url, {**request.headers, **added}).status == status, added
    two_lists = request.headers["Authorization"].replace(" ", "SignedHeaders=x-amz-copy-source;x-amz-meta-who, ", 1)
    added = {"Authorization": two_lists, "x-amz-copy-source": "one/c"}
    assert answer_to("PUT", request.url, {**request.headers, **added}).status == 501
    assert send("PUT", "/one/signed?Content-Type=a%2Fb&Cache-Control=private", {"Content-Type": "a/b"}, presigned=True) == 200
    assert send("PUT", "/one/signed?response-content-type=a%2Fb", presigned=True) == 200
    wrongly_signed = answer_to("GET", presign(version_4, "PUT", "/one/signed"))
    assert "secret key" in ElementTree.parse(wrongly_signed).findtext("Message", "")
    for data, status in [(b"", 200), (b"not empty", 400)]:
        assert send("PUT", "/one/signed?Content-MD5=1B2M2Y8AsgTpgAmY7PhCfg%3D%3D%0A", data=data, presigned=True) == status
    assert send("PUT", "/one/signed?If-None-Match=%2A", {"If-None-Match": "*"}, presigned=True) == 412
    assert send("PUT", "/one/signed?If-None-Match=%2A", presigned=True) == 501
    assert send("PUT", "/one/signed?x-amz-copy-source=one%2Fa%0Ab", presigned=True) == 400
    address = presign(version_4, "GET", "/one/signed?response-cache-control=no-cache")
    for headers, status in [({}, 200), ({"If-None-Match": "*"}, 304)]:
        answer = answer_to("GET", address, headers)
        assert (answer.status, answer.headers["Cache-Control"]) == (status, "no-cache")
        assert ("Content-Security-Policy" in answer.headers) == (status == 200)
    assert answer_to("HEAD", sys.argv[1] + "/one").headers["x-amz-bucket-region"] == "us-east-1"


def answers_to_uploads():
    name = "a/b #é"
    address, etag = f"{sys.argv[1]}/one/{urllib.parse.quote(name)}", f'"{hashlib.md5(b"meow").hexdigest()}"'
    upload = {"Bucket": "one", "Key": name, "UploadId": one.create_multipart_upload(Bucket="one", Key=name)["UploadId"]}
    assert one.list_parts(**upload)["Initiator"] == one.list_multipart_uploads(Bucket="one")["Uploads"][0]["Initiator"]
    parts = [{"PartNumber": 1, "ETag": one.upload_part(**upload, PartNumber=1, Body=b"")["ETag"]}]
    assert one.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["Location"] == address
    for status in (200, 204, 201):
        answer = answer_to_form(name, success_action_status=str(status), success_action_redirect="")
        assert (answer.status, answer.headers["Location"], answer.headers["ETag"]) == (status, address, etag)
    elements = {element.tag: element.text for element in ElementTree.fromstring(answer.read())}
    assert elements == {"Location": address, "Bucket": "one", "Key": name, "ETag": etag}
    assert answer_to_form(name, headers={"X-Forwarded-Proto": "https"}).headers["Location"] == address.replace("http:", "https:")
    answer = answer_to_form("form", success_action_redirect="http://localhost/")
    assert (answer.status, answer.headers["Location"]) == (303, f"http://localhost/?bucket=one&key=form&etag={urllib.parse.quote(etag)}")
    assert post_form("form", **{"x-amz-meta-note": "two\r\nlines"}) == 204
    assert decode_header(other.head_object(Bucket="one", Key="form")["Metadata"]["note"]) == [(b"two\r\nlines", "utf-8")]


def access_lists():
    one.put_object(Bucket="one", Key="private", Body=b"mine", ACL="")
    one.put_object_acl(Bucket="one", Key="private", ACL="private")
    one.put_bucket_acl(Bucket="one", ACL="private")
    refused("NotImplemented", one.put_object_acl, Bucket="one", Key="private", ACL="public-read")
    assert send("PUT", "/one/private?acl=") == send("PUT", "/one/private?acl=", {"x-amz-acl": "private"}, b"<AccessControlPolicy/>") == 501
    assert send("PUT", "/one/private?x-amz-acl=" + urllib.parse.quote("públic"), presigned=True) == 501
    refused("NoSuchKey", one.put_object_acl, Bucket="one", Key="none", ACL="private")
    refused("NoSuchBucket", one.put_bucket_acl, Bucket="none", ACL="private")
    assert body(other.get_object(Bucket="one", Key="private")) == b"mine"


def refusals():
    """What the store cannot do is refused, and is not taken for a PUT or a DELETE."""
    one.create_bucket(Bucket="bare")
    refused("NotImplemented", one.delete_bucket_metadata_configuration, Bucket="bare")
    one.head_bucket(Bucket="bare")
    refused("NotImplemented", one.rename_object, Bucket="one", Key="c", RenameSource="one/copy")
    refused("NoSuchUpload", one.upload_part, Bucket="one", Key="c", UploadId="", PartNumber=1, Body=b"part")
    for method in ("PUT", "DELETE"):
        assert send(method, "/one/c?annotation=") == send(method, "/one/c?inventedNextYear=") == 501
    assert send("PUT", "/one/c?partNumber=2") == 404
    # As from a script whose variable is not set.
    refused("InvalidArgument", one.copy_object, Bucket="one", Key="c", CopySource="")
    refused("InvalidArgument", one.copy_object, Bucket="one", Key="c", CopySource="one/copy", CopySourceIfMatch="")
    assert send("PUT", "/one/c", {"x-amz-copy-source": "one/copy", "x-amz-copy-source-range": "bytes=0-0"}) == 400
    assert send("PUT", "/one/c?partNumber=1&uploadId=5", {"x-amz-copy-source-range": "bytes=0-0"}) == 400
    assert send("PUT", "/one/c", {"x-amz-copy-source-if-match": "*"}) == 400
    assert send("PUT", "/one/", {"x-amz-copy-source": "one/copy"}) == 400
    assert send("PUT", "/one/c", {"x-amz-copy-source": "one/copy", "x-amz-copy-source-if-modified-since": "2099-01-01"}) == 400
    assert send("PUT", "/one/c?x-amz-copy-source=one%2Fcopy") == 501
    assert send("DELETE", "/one/copy?x-amz-if-match-size=5") == 501
    # Only the DELETE of a file evaluates these conditions.
    for method, path in [("PUT", "/one/c"), ("POST", "/one/c?uploads="), ("DELETE", "/one/c?uploadId=5"), ("DELETE", "/bare")]:
        assert send(method, path, {"x-amz-if-match-size": "5"}) == 501, (method, path)
    assert send("DELETE", "/one/copy", {"x-amz-if-invented-next-year": "5"}) == 501
    for date, status in [("Mon, 04 Jan 2021 05:00:00 UTC", 412), ("yesterday", 400)]:
        assert send("DELETE", "/one/copy", {"x-amz-if-match-last-modified-time": date}) == status, date
    # These parameters count only in a presigned address.
    for parameter in ("x-amz-checksum-crc32=y%2FQ5Jg%3D%3D", "Content-MD5=1B2M2Y8AsgTpgAmY7PhCfg%3D%3D", "x-amz-acl=public-read"):
        assert send("PUT", "/one/c?" + parameter, data=b"other bytes") == 501, parameter
    # The Windows shell keeps the apostrophes. Every caller would get the lock.
    for star in ("'*'", "\\*"):
        refused("InvalidArgument", one.put_object, Bucket="one", Key="c", Body=b"", IfNoneMatch=star)
    assert send("DELETE", "/bare?uploadId=5") == 501
    assert send("POST", "/one?delete=", data=b"<Delete><Object><Key>c<![CDATA[opy]]></Key></Object></Delete>") == 501
    # The Python library of MinIO writes each character beyond ASCII as a reference.
    one.put_object(Bucket="one", Key="😀😀ü<&#128512;", Body=b"")
    name = b"&#128512;&#x1F600;&#252;&#60;&amp;#128512;"
    assert send("POST", "/one?delete=", data=b"<Delete><Object><Key>%s</Key></Object></Delete>" % name) == 200
    assert one.list_objects_v2(Bucket="one", Prefix="😀")["KeyCount"] == 0
    # The list of names was damaged on its way.
    meant = b"<Delete><Object><Key>b</Key></Object></Delete>"
    for checksum in ({"Content-MD5": base64.b64encode(hashlib.md5(meant).digest()).decode()}, {"x-amz-checksum-crc32": crc32(meant)}):
        assert send("POST", "/one?delete=", checksum, meant.replace(b">b<", b">c<")) == 400, checksum
        assert send("POST", "/one?delete=", checksum, meant) == 200, checksum
    signed = AWSRequest("POST", sys.argv[1] + "/one?delete=", data=meant)
    S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(signed)
    for data, code in [(meant.replace(b">b<", b">c<"), b"XAmzContentSHA256Mismatch"), (b" " * 5 * MIB, b"MaxMessageLengthExceeded")]:
        assert code in answer_to("POST", signed.url, signed.headers, data).read(), code
    signed = AWSRequest("PUT", sys.argv[1] + "/one/changed", data=b"a" * MIB)
    S3SigV4Auth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(signed)
    assert b"XAmzContentSHA256Mismatch" in answer_to("PUT", signed.url, signed.headers, b"b" * MIB).read()
    refused("NoSuchKey", one.get_object, Bucket="one", Key="changed")
    # As from a client that has the bucket in the name of the host.
    assert send("GET", "/?list-type=2") == 400
    assert send("GET", "/?max-keys=1") == 200
    assert send("PUT", "/bare", data=b"a file without a name") == 400
    assert send("PUT", "/one/c", {"x-amz-checksum-crc32": crc32(b"3"), "x-amz-checksum-crc32c": "AAAAAA=="}, b"3") == 400
    assert send("PUT", "/one/c", {"x-amz-checksum-sha3": "AAAA"}) == 501
    refused("NotImplemented", one.create_bucket, Bucket="locked", ObjectLockEnabledForBucket=True)
    for field in [{"x-amz-server-side-encryption": "AES256"}, {"If-None-Match": "*"}, {"x-amz-object-lock-legal-hold": "ON"}]:
        assert post_form("c", **field) == 501, field
    # curl uses this header to resume an upload, also if it sends the whole file.
    for part, status in [("1-1/2", 400), ("0-0/2", 400), ("0-0/1", 200)]:
        assert send("PUT", "/one/resumed", {"Content-Range": f"bytes {part}"}, b"3") == status, part
    assert body(one.get_object(Bucket="one", Key="c")) == b"2"
    assert post_form("form") == 204 and body(other.get_object(Bucket="one", Key="form")) == b"meow"
    assert post_form("dated", Expires="Tue, 01 Jan 2030 00:00:00 GMT") == 204
    assert other.head_object(Bucket="one", Key="dated")["Expires"].year == 2030
    assert post_form("form", "woof", {"If-None-Match": "*"}) == 501
    # Each piece that comes from the network ends as if a boundary began.
    assert post_form("form", "\r" * 8 * MIB) == 204 and body(other.get_object(Bucket="one", Key="form")) == b"\r" * 8 * MIB
    assert post_form("form", "x" * (8 * MIB + 1)) == 400
    # A form that is far too long is refused before it is read.
    too_long = {"Content-Type": "multipart/form-data; boundary=cut", "Content-Length": str(10 * MIB)}
    assert status_of(urllib.request.Request(sys.argv[1] + "/one", b"", too_long)) == 400


def odd_input():
    """What a client has sent may be repeated in an error, and XML cannot hold every character."""
    for odd in ("%00", "%01", "%EF%BF%BF"):
        for method, path, headers, code in [
            ("PUT", "/one/c", {"x-amz-copy-source": f"a{odd}b/c"}, "NoSuchBucket"),
            ("DELETE", f"/one/c?{odd}=", {}, "NotImplemented"),
            ("GET", f"/_page/about?bucket={odd}", {}, "NoSuchBucket"),
        ]:
            assert code_of(signed_answer(method, path, headers)) == code, (path, headers)
    # In UTC, this is the year 10000.
    assert send("DELETE", "/one/c", {"x-amz-if-match-last-modified-time": "Fri, 31 Dec 9999 23:59:59 -0100"}) == 412
    # As from "$A,$B" in a script that has set neither.
    assert send("PUT", "/one/c", {"If-None-Match": ","}) == 400
    assert body(one.get_object(Bucket="one", Key="c")) == b"2"
    # The port also has a page of this name.
    one.create_bucket(Bucket="metrics")
    assert post_form("form", bucket="metrics") == 204 and body(other.get_object(Bucket="metrics", Key="form")) == b"meow"
    assert answer_to("GET", sys.argv[1] + "/metrics").status == 200


def early_refusals():
    """A client that waits for "100 Continue" sends no bytes in vain. These requests never send theirs."""
    waiting = {"Content-Length": str(1000 * MIB), "Expect": "100-continue", "x-amz-checksum-crc32": "AAAAAA=="}
    for path, headers, code in [
        ("/one/c", {"x-amz-meta-long": "x" * 3000}, "MetadataTooLarge"),
        ("/one/a%00b", {}, "InvalidArgument"),
        ("/one/c?partNumber=1&uploadId=5", {}, "NoSuchUpload"),
        ("/one/c", {"If-None-Match": "*"}, "PreconditionFailed"),
        ("/one/c", {"If-Match": '"0"'}, "PreconditionFailed"),
    ]:
        assert code_of(signed_answer("PUT", path, waiting | headers)) == code, (path, headers)
    large = {"Bucket": "one", "Key": "early", "Body": b"x" * 2 * MIB}
    etag = one.put_object(**large, IfNoneMatch="*")["ETag"]
    assert refused("PreconditionFailed", one.put_object, **large, IfNoneMatch="*")["Condition"] == "If-None-Match"
    one.put_object(**large, IfMatch=etag)


def forms():
    # The content of the file stays as it is.
    for path in ("cat ü.jpg", "C:\\photos\\cat ü.jpg", "../cat ü.jpg"):
        assert post_form("forms/${filename}", "${filename}", file_name=path) == 204, path
        assert body(other.get_object(Bucket="one", Key="forms/cat ü.jpg")) == b"${filename}"
        one.delete_object(Bucket="one", Key="forms/cat ü.jpg")
    content = '${filename}; name="file"; filename="dog"'
    assert post_form("form", content, file_name=None) == 204 and body(other.get_object(Bucket="one", Key="form")) == content.encode()
    for unusable in ("", "folder/", "x" * 1025):
        assert post_form("forms/${filename}", file_name=unusable) == 400, unusable
    # Nobody has chosen a file in the browser.
    assert post_form("form", "", file_name="") == 400 and body(other.get_object(Bucket="one", Key="form")) == content.encode()
    # The policy judges the name that the file gets.
    assert post_form("forms/cat", changed={"key": "forms/${filename}"}, file_name="dog") == 403
    assert post_form("forms/cat", changed={"bucket": "bare"}) == 403
    assert post_form("form", changed={"bucket": "one"}) == 204
    # Without a bucket in its policy, a form would work in every bucket of the key.
    sign = HmacV1Auth(boto3.Session().get_credentials()).sign_string
    for name, conditions, status in (("form", [{"bucket": "one"}], 204), ("forms/cat", [], 403)):
        policy = {"expiration": "2100-01-01T00:00:00Z", "conditions": [{"key": name}, *conditions]}
        policy = base64.b64encode(json.dumps(policy).encode()).decode()
        assert post_form(name, changed={"policy": policy, "signature": sign(policy)}) == status, conditions
    assert post_form("forms/cat", changed={"signature": None, "x-amz-signature": None}) == 400
    # The S3 library drops these fields, and all that follows the first file.
    for field in ("If-None-Match", "If-Unmodified-Since", "x-amz-if-match-size", "x-amz-checksum-sha3"):
        assert post_form("forms/cat", **{field: "5"}) == 501, field
        assert post_form("forms/cat", file_name=field, changed={field: None, "${filename}": "5"}, **{field: "5"}) == 501, field
    assert post_form("forms/cat", headers={"x-amz-if-match-size": "5"}) == 501
    for field in ("x-amz-server-side-encryption-customer-key", "x-amz-object-lock-retain-until-date", "x-amz-write-offset-bytes"):
        assert post_form("forms/cat", **{field: "5"}) == 501, field
    assert post_form("form", acl="public-read", **{"x-amz-grant-read": "id=5", "x-amz-website-redirect-location": "/"}) == 204
    chosen, empty = '"file"; filename="dog"', '"file"; filename=""'
    for fields, status in [([chosen], 400), ([empty, chosen], 400), ([empty, empty, '"submit"'], 204)]:
        more = "".join(f"\r\n--cut\r\nContent-Disposition: form-data; name={field}\r\n\r\n" for field in fields)
        assert post_form("form", "meow" + more) == status, fields
    assert one.list_objects_v2(Bucket="one", Prefix="forms/")["KeyCount"] == 0


def old_signatures():
    """Nobody can repeat a request with a signature of version 2 later."""
    now, zone = datetime.now(timezone.utc), timezone(timedelta(hours=9))
    for date, status, code in [
        (format_datetime(now, usegmt=True), 200, b""),
        (format_datetime(now.astimezone(zone)), 200, b""),
        (format_datetime(now, usegmt=True).replace("GMT", "UTC"), 200, b""),
        (format_datetime(now.replace(tzinfo=zone)), 403, b"RequestTimeTooSkewed"),
        (format_datetime(now + timedelta(hours=1)), 403, b"RequestTimeTooSkewed"),
        ("Fri, 31 Dec 9999 23:59:59 -0100", 403, b"RequestTimeTooSkewed"),
        ("yesterday", 403, b"AccessDenied"),
    ]:
        request, signer = AWSRequest("GET", sys.argv[1] + "/one/c"), HmacV1Auth(boto3.Session().get_credentials())
        signer._get_date = lambda date=date: date
        signer.add_auth(request)
        answer = answer_to("GET", request.url, request.headers)
        assert answer.status == status and code in answer.read(), date
    # boto3 signs the path of a bucket with a slash at its end, and sends it without one.
    old = boto3.client("s3", endpoint_url=sys.argv[1], region_name="us-east-1", config=Config(signature_version="s3"))
    old.create_bucket(Bucket="old")
    assert old.list_objects_v2(Bucket="old")["KeyCount"] == 0
    assert answer_to("HEAD", old.generate_presigned_url("head_bucket", Params={"Bucket": "old"})).status == 200
    folder = old.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "c/"})
    assert [answer_to("GET", it).status for it in (folder, folder.replace("/c/?", "/c?"))] == [404, 403]
    file = presign(HmacV1QueryAuth(boto3.Session().get_credentials()), "GET", "/one%2F/")
    assert [answer_to("GET", it).status for it in (file, file.replace("%2F/?", "%2F?"))] == [404, 403]
    # As s3cmd signs.
    signer._get_date = lambda: ""
    request = AWSRequest("GET", sys.argv[1] + "/one/c?response-expires=0&partNumber=1", {"x-amz-date": format_datetime(now)})
    signer.add_auth(request)
    assert answer_to("GET", request.url, request.headers).status == 206
    assert answer_to("GET", request.url.replace("/c?", "/copy?"), request.headers).status == 403
    assert answer_to("GET", request.url, {**request.headers, "x-amz-meta-more": "1"}).status == 403
    no_text = AWSRequest("PUT", sys.argv[1] + "/one/%FF", {"x-amz-date": format_datetime(now)})
    signer.add_auth(no_text)
    assert b"InvalidURI" in answer_to("PUT", no_text.url, no_text.headers).read()
    about = AWSRequest("GET", sys.argv[1] + "/_page/about", {"x-amz-date": format_datetime(now)})
    signer.add_auth(about)
    assert answer_to("GET", about.url, about.headers).status == 200
    for seconds, status in [(253402300799 - int(now.timestamp()) - 60, 200), (-5, 403)]:
        address = presign(HmacV1QueryAuth(boto3.Session().get_credentials(), expires=seconds), "GET", "/one/c")
        assert answer_to("GET", address).status == answer_to("GET", address.replace("%", "%25")).status == status
        assert answer_to("GET", address.replace("Expires=", "Expires=1")).status == 403
    # This signature does not cover the parameters that those of version 4 turn into headers.
    assert answer_to("GET", request.url + "&X-Amz-Algorithm=a&x-amz-checksum-mode=ENABLED", request.headers).status == 400


def narrow_grants():
    """Who holds one signed request gets no more than that request. Prints all cases that fail, and not only the first."""
    key, found = boto3.Session().get_credentials(), {}
    one.put_object(Bucket="one", Key="grant", Body=b"0123456789")

    def signed(signer, method, path, headers):
        request = AWSRequest(method, sys.argv[1] + path, headers, b"")
        signer.add_auth(request)
        return request

    def status(request, added):
        """Sends UTF-8. A list in `added` becomes several lines."""
        address = urllib.parse.urlsplit(request.url)
        connection = http.client.HTTPConnection(address.netloc, timeout=DEADLINE_S)
        connection.putrequest(request.method, f"{address.path}?{address.query}")
        for name, values in {**request.headers, "Content-Length": "0", **added}.items():
            for value in values if isinstance(values, list) else [values]:
                connection.putheader(name, value.encode())
        connection.endheaders()
        return connection.getresponse().status

    version_4, presigner = S3SigV4Auth(key, "s3", "us-east-1"), S3SigV4QueryAuth(key, "s3", "us-east-1")
    ranged = signed(presigner, "GET", "/one/grant", {"Range": "bytes=0-1"})
    assert status(ranged, {"If-Range": one.head_object(Bucket="one", Key="grant")["ETag"]}) == 206
    found["If-Range"] = status(ranged, {"If-Range": '"other"'})
    found["a rare space"] = status(ranged, {"Range": "bytes=0-1\u00a0"})
    ranged = signed(version_4, "GET", "/one/grant", {"Range": "bytes=0-1"})
    two_lists = ranged.headers["Authorization"].replace(" ", "SignedHeaders=x ", 1)
    found["two lists"] = status(ranged, {"If-Range": '"other"', "Authorization": two_lists})
    long_ago = "Sat, 01 Jan 2000 00:00:00 GMT"
    dated = signed(presigner, "GET", "/one/grant", {"If-Unmodified-Since": long_ago})
    found["a spoilt date"] = status(dated, {"If-Unmodified-Since": long_ago + "\u00a0"})
    copy = signed(version_4, "PUT", "/one/granted", {"x-amz-copy-source": "one/grant,public"})
    found["two lines"] = status(copy, {"x-amz-copy-source": ["one/grant", "public"]})
    sized = signed(version_4, "DELETE", "/one/grant", {"x-amz-if-match-size": "999,1"})
    found["two sizes"] = status(sized, {"x-amz-if-match-size": ["999", "1"]})

    moved = signed(presigner, "GET", "/one/grant", {})
    moved.url, signature = moved.url.split("&X-Amz-Signature=")
    params = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(moved.url).query))
    header = f"AWS4-HMAC-SHA256 Credential={params['X-Amz-Credential']}, SignedHeaders=host, Signature={signature}"
    added = {"Authorization": header, "x-amz-date": params["X-Amz-Date"], "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    found["an address as a header"] = status(moved, added)

    now, version_2 = datetime.now(timezone.utc), HmacV1Auth(key)
    version_2._get_date = lambda: ""
    yesterday = format_datetime(now - timedelta(days=1))
    old = signed(version_2, "GET", "/one/grant", {"x-amz-date": yesterday})
    found["a new date"] = status(old, {"x-amz-date": yesterday + "\u00a0", "Date": format_datetime(now)})

    assert post_form("granted", **{"Content-Type": "video/webm;codecs=vp8,opus"}) == 204
    found["a list of types"] = post_form("granted", **{"Content-Type": "image/png,text/html"})

    upload = {"Bucket": "one", "Key": "granted"}
    upload["UploadId"] = one.create_multipart_upload(**upload)["UploadId"]
    etag = one.upload_part(**upload, PartNumber=1, Body=b"1")["ETag"]
    parts = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    md5_of_nothing = {"Content-MD5": "1B2M2Y8AsgTpgAmY7PhCfg=="}
    found["other parts"] = send("POST", f"/one/granted?uploadId={upload['UploadId']}", md5_of_nothing, parts.encode())
    # The first list has replaced the name of the algorithm, and the store knows no such algorithm.
    assert found.pop("two lists") == 501
    assert all(it in (400, 403) for it in found.values()), found


def post_form(*arguments, **fields):
    return answer_to_form(*arguments, **fields).status


def answer_to_form(name, content="meow", headers=(), file_name="cat", changed=(), bucket="one", **more):
    """Sends a file as a browser does. The fields in `changed` are set, or with None removed, after the form was signed."""
    form = one.generate_presigned_post(bucket, name, more, [{field: value} for field, value in more.items()])
    fields = [(f'"{field}"', value) for field, value in {**form["fields"], **dict(changed)}.items() if value is not None]
    fields.append(('"file"' if file_name is None else f'"file"; filename="{file_name}"', content))
    text = "".join(f"--cut\r\nContent-Disposition: form-data; name={field}\r\n\r\n{value}\r\n" for field, value in fields) + "--cut--\r\n"
    headers = {"Content-Type": "multipart/form-data; boundary=cut", **dict(headers)}
    return answer_to("POST", form["url"], headers, text.encode())


one.create_bucket(Bucket="one")
operations = (files, chunks, conditions, races, listings, uploads, checksums, addresses, signed_headers, answers_to_uploads)
for part in (*operations, access_lists, refusals, odd_input, early_refusals, forms, old_signatures, narrow_grants, spelling):
    part()
    print(part.__name__, "are as S3 has them", flush=True)
