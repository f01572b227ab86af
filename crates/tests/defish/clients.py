"""Uses the file store as programs do that know nothing of it: with boto3, from PyPI.

Takes the addresses of S3 on several nodes; the key comes from the environment. Ends with an error at the first thing that is not as
S3 has it."""

import concurrent.futures
import hashlib
import os
import sys
import urllib.error
import urllib.request

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.client import Config
from botocore.exceptions import ClientError

MIB = 1 << 20


def client(address):
    config = Config(retries={"max_attempts": 1}, read_timeout=60)
    return boto3.client("s3", endpoint_url=address, region_name="us-east-1", config=config)


nodes = [client(address) for address in sys.argv[1:]]
one, other = nodes[0], nodes[-1]


def refused(code, call, **arguments):
    try:
        call(**arguments)
    except ClientError as error:
        found = error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert code in found, f"{code} was expected, and {found} came"
        return
    raise AssertionError(f"{code} was expected, and it was done")


def body(answer):
    return answer["Body"].read()


def files():
    text = "Grüße".encode()
    put = one.put_object(Bucket="one", Key="a/ü +&?", Body=text, ContentType="text/plain", Metadata={"who": "me & you"})
    assert put["ETag"] == f'"{hashlib.md5(text).hexdigest()}"'
    got = other.get_object(Bucket="one", Key="a/ü +&?")
    assert (body(got), got["ContentType"], got["Metadata"]) == (text, "text/plain", {"who": "me & you"})
    refused("NoSuchKey", one.get_object, Bucket="one", Key="b")
    refused(404, one.head_object, Bucket="one", Key="b")
    refused("NoSuchBucket", one.put_object, Bucket="none", Key="b", Body=b"")
    large = os.urandom(3 * MIB + 5)
    one.put_object(Bucket="one", Key="large", Body=large)
    for wanted, expected in [("0-9", large[:10]), ("1048570-2097160", large[1048570:2097161]), ("-7", large[-7:])]:
        got = other.get_object(Bucket="one", Key="large", Range=f"bytes={wanted}")
        assert body(got) == expected and got["ResponseMetadata"]["HTTPStatusCode"] == 206
    refused("InvalidRange", one.get_object, Bucket="one", Key="large", Range="bytes=9999999-")
    for ignored in ("bytes=0-1,5-6", "lines=3"):
        assert body(one.get_object(Bucket="one", Key="large", Range=ignored)) == large
    refused("MetadataTooLarge", one.put_object, Bucket="one", Key="b", Body=b"", Metadata={"long": "x" * 3000})
    assert one.head_object(Bucket="one", Key="large")["ContentLength"] == len(large)
    refused("BadDigest", one.put_object, Bucket="one", Key="large", Body=b"x" * 5000, ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==")
    assert body(one.get_object(Bucket="one", Key="large")) == large
    one.copy_object(Bucket="one", Key="copy", CopySource={"Bucket": "one", "Key": "large"})
    one.delete_object(Bucket="one", Key="large")
    one.delete_object(Bucket="one", Key="large")
    refused("NoSuchKey", other.get_object, Bucket="one", Key="large")
    assert body(other.get_object(Bucket="one", Key="copy")) == large


def conditions():
    etag = one.put_object(Bucket="one", Key="c", Body=b"1")["ETag"]
    refused(304, other.get_object, Bucket="one", Key="c", IfNoneMatch=etag)
    refused(412, other.get_object, Bucket="one", Key="c", IfMatch='"0"')
    refused(412, other.put_object, Bucket="one", Key="c", Body=b"2", IfNoneMatch="*")
    refused(412, other.put_object, Bucket="one", Key="c", Body=b"2", IfMatch='"0"')
    other.put_object(Bucket="one", Key="c", Body=b"2", IfMatch=etag)
    refused(412, other.delete_object, Bucket="one", Key="c", IfMatch=etag)
    one.put_object(Bucket="one", Key="any", Body=b"")
    assert "Errors" not in one.delete_objects(Bucket="one", Delete={"Objects": [{"Key": "any", "ETag": "*"}]})
    refused(404, other.head_object, Bucket="one", Key="any")
    # Of eight who want the lock, one gets it.
    for turn in range(25):
        def wants(number):
            try:
                nodes[number % len(nodes)].put_object(Bucket="one", Key=f"lock{turn}", Body=str(number), IfNoneMatch="*")
                return number
            except ClientError as error:
                assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 412, error
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            winners = [it for it in pool.map(wants, range(8)) if it is not None]
        assert len(winners) == 1, winners
        assert body(one.get_object(Bucket="one", Key=f"lock{turn}")) == str(winners[0]).encode()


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
    assert body(other.get_object(Bucket="one", Key="parts", Range="bytes=8388600-8388700")) == large[8388600:8388701]
    upload = {"Bucket": "one", "Key": "half", "UploadId": one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]}
    small = other.upload_part(**upload, PartNumber=2, Body=b"small")
    copied = other.upload_part_copy(**upload, PartNumber=1, CopySource="one/parts", CopySourceRange="bytes=3-6000002")
    assert [it["Size"] for it in one.list_parts(**upload)["Parts"]] == [6000000, 5]
    assert [it["Key"] for it in one.list_multipart_uploads(Bucket="one")["Uploads"]] == ["half"]
    parts = [{"PartNumber": 1, "ETag": copied["CopyPartResult"]["ETag"]}, {"PartNumber": 2, "ETag": small["ETag"]}]
    wrong = [parts[0], {"PartNumber": 2, "ETag": '"0123"'}]
    refused("InvalidPart", one.complete_multipart_upload, **upload, MultipartUpload={"Parts": wrong})
    one.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert body(other.get_object(Bucket="one", Key="half")) == large[3:6000003] + b"small"
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]
    one.abort_multipart_upload(**upload)
    refused("NoSuchUpload", one.upload_part, **upload, PartNumber=1, Body=b"late")


def addresses():
    address = one.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "c"})
    assert urllib.request.urlopen(address, timeout=10).read() == b"2"
    refused("NotImplemented", one.put_bucket_versioning, Bucket="one", VersioningConfiguration={"Status": "Enabled"})
    refused("NotImplemented", one.put_object, Bucket="one", Key="c", Body=b"", ServerSideEncryption="AES256")
    stranger = boto3.client("s3", endpoint_url=sys.argv[1], region_name="us-east-1", aws_access_key_id="me", aws_secret_access_key="me")
    refused("InvalidAccessKeyId", stranger.list_buckets)


def refusals():
    """What the store cannot do is refused, and is not taken for a PUT or a DELETE."""
    one.create_bucket(Bucket="bare")
    refused("NotImplemented", one.delete_bucket_metadata_configuration, Bucket="bare")
    one.head_bucket(Bucket="bare")
    refused("NotImplemented", one.rename_object, Bucket="one", Key="c", RenameSource="one/copy")
    refused("NoSuchUpload", one.upload_part, Bucket="one", Key="c", UploadId="", PartNumber=1, Body=b"part")
    assert body(one.get_object(Bucket="one", Key="c")) == b"2"
    assert post_form("form") == 204 and body(other.get_object(Bucket="one", Key="form")) == b"meow"
    assert post_form("${filename}") == 501


def post_form(name):
    """Sends a file as a browser does, and returns the status."""
    form = one.generate_presigned_post("one", name)
    fields = [(f'"{field}"', value) for field, value in form["fields"].items()] + [('"file"; filename="cat"', "meow")]
    text = "".join(f"--cut\r\nContent-Disposition: form-data; name={field}\r\n\r\n{value}\r\n" for field, value in fields) + "--cut--\r\n"
    request = urllib.request.Request(form["url"], text.encode(), {"Content-Type": "multipart/form-data; boundary=cut"})
    try:
        return urllib.request.urlopen(request, timeout=10).status
    except urllib.error.HTTPError as error:
        return error.code


one.create_bucket(Bucket="one")
for part in (files, conditions, listings, uploads, addresses, refusals):
    part()
    print(part.__name__, "are as S3 has them", flush=True)
