"""Uses the file store of a secure cluster as programs do that know nothing of it, and as strangers do.

Takes the address of S3 on a node, `https://HOST:6006`. The key and the certificate of the authority come from the environment, as all
clients of S3 read them."""

import http.client
import os
import ssl
import sys

import boto3
from botocore.client import Config
from botocore.exceptions import SSLError

address = sys.argv[1]
host = address.removeprefix("https://")
config = Config(retries={"max_attempts": 1}, read_timeout=60)
s3 = boto3.client("s3", endpoint_url=address, region_name="us-east-1", config=config)
large = os.urandom(3 << 20)
s3.create_bucket(Bucket="one")
s3.put_object(Bucket="one", Key="large", Body=large)
assert s3.get_object(Bucket="one", Key="large")["Body"].read() == large
upload = {"Bucket": "one", "Key": "large", "UploadId": s3.create_multipart_upload(Bucket="one", Key="large")["UploadId"]}
parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=large)["ETag"]}]
assert s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})["Location"] == address + "/one/large"

# Without the certificate of the authority, no client believes the node.
os.environ.pop("AWS_CA_BUNDLE")
stranger = boto3.client("s3", endpoint_url=address, region_name="us-east-1", config=config)
try:
    stranger.list_buckets()
    raise AssertionError("the node was believed")
except SSLError:
    pass

# Without a key, or a certificate of a node, nobody gets a byte.
anybody = ssl.create_default_context()
anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
for connection, path, told in [
    (http.client.HTTPSConnection(host, context=anybody), "/one/large", "AccessDenied"),
    (http.client.HTTPSConnection(host, context=anybody), "/_defish/store/0/0/0", "only stores"),
    (http.client.HTTPConnection(host), "/one/large", "this cluster is secure"),
    (http.client.HTTPConnection(host), "/metrics", "this cluster is secure"),
]:
    connection.request("GET", path)
    answer = connection.getresponse()
    text = answer.read().decode()
    assert answer.status == 403 and told in text, f"{path}: {answer.status} {text}"

connection = http.client.HTTPSConnection(host, context=anybody)
connection.request("GET", "/metrics")
metrics = connection.getresponse().read().decode()
assert "\ndefish_files 1\n" in metrics and "large" not in metrics, metrics
