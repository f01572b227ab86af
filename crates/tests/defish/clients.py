"""Uses the file store as programs do that know nothing of it: with boto3, from PyPI.

Takes the addresses of S3 on several nodes; the key comes from the environment. Ends with an error at the first thing that is not as
S3 has it."""

import base64
import concurrent.futures
import hashlib
import os
import sys
import urllib.error
import urllib.request

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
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


def status_of(request):
    try:
        return urllib.request.urlopen(request, timeout=10).status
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
    etag = one.put_object(Bucket="one", Key="dated", Body=b"old")["ETag"]
    past, future = "Sat, 01 Jan 2000 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
    for method in ("PUT", "DELETE"):
        for status, header, value in [
            (412, "If-Unmodified-Since", past),
            (412, "If-None-Match", f'"0", {etag}'),
            (412, "If-Match", '"0", "1"'),
            (400, "If-Match", '""'),
        ]:
            assert send(method, "/one/dated", {header: value}) == status, (method, header, value)
    assert body(other.get_object(Bucket="one", Key="dated")) == b"old"
    assert send("PUT", "/one/dated", {"If-Match": f'"0", {etag}'}, b"new") == 200
    assert send("PUT", "/one/dated", {"If-Unmodified-Since": future}, b"newer") == 200
    assert send("DELETE", "/one/dated", {"If-Unmodified-Since": future}) == 204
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
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half", ChecksumAlgorithm="SHA256")["UploadId"]
    only = one.upload_part(**upload, PartNumber=1, Body=b"small", ChecksumAlgorithm="SHA256")
    whole = {**upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": only["ETag"]}]}}
    refused("InvalidRequest", one.complete_multipart_upload, **whole, MpuObjectSize=6)
    refused("BadDigest", one.complete_multipart_upload, **whole, ChecksumCRC32="AAAAAA==")
    sum_of_sums = base64.b64encode(hashlib.sha256(hashlib.sha256(b"small").digest()).digest()).decode()
    assert one.complete_multipart_upload(**whole, MpuObjectSize=5, ChecksumSHA256=sum_of_sums)["ChecksumSHA256"] == f"{sum_of_sums}-1"
    upload["UploadId"] = one.create_multipart_upload(Bucket="one", Key="half")["UploadId"]
    one.abort_multipart_upload(**upload)
    refused("NoSuchUpload", one.upload_part, **upload, PartNumber=1, Body=b"late")


def addresses():
    address = one.generate_presigned_url("get_object", Params={"Bucket": "one", "Key": "c"})
    assert urllib.request.urlopen(address, timeout=10).read() == b"2"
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
    assert send("DELETE", "/bare?uploadId=5") == 501
    assert send("PUT", "/bare", data=b"a file without a name") == 400
    assert send("PUT", "/one/c", {"x-amz-checksum-sha512": "AAAA"}) == 501
    refused("NotImplemented", one.create_bucket, Bucket="locked", ObjectLockEnabledForBucket=True)
    assert post_form("c", **{"x-amz-server-side-encryption": "AES256"}) == 501
    assert body(one.get_object(Bucket="one", Key="c")) == b"2"
    assert post_form("form") == 204 and body(other.get_object(Bucket="one", Key="form")) == b"meow"
    assert post_form("${filename}") == 501


def post_form(name, **more):
    """Sends a file as a browser does, and returns the status."""
    form = one.generate_presigned_post("one", name, more, [{field: value} for field, value in more.items()])
    fields = [(f'"{field}"', value) for field, value in form["fields"].items()] + [('"file"; filename="cat"', "meow")]
    text = "".join(f"--cut\r\nContent-Disposition: form-data; name={field}\r\n\r\n{value}\r\n" for field, value in fields) + "--cut--\r\n"
    return status_of(urllib.request.Request(form["url"], text.encode(), {"Content-Type": "multipart/form-data; boundary=cut"}))


one.create_bucket(Bucket="one")
for part in (files, conditions, listings, uploads, addresses, refusals):
    part()
    print(part.__name__, "are as S3 has them", flush=True)
