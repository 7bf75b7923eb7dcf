"""moto's server, for S3 only, and with a correction: moto dates every multipart upload 2010.

A backup aborts uploads that are a day old, so it would abort those that another process has just started.
"""

import time

from moto import server

_FIXED_DATE = b"2010-11-10T20:48:33"


class _Application(server.DomainDispatcherApplication):
    def get_backend_for_host(self, host):
        """Choose S3. To find the service, moto would list its package directory for each request."""
        return "s3"

    def __call__(self, environ, start_response):
        """Serve a request, and put the current time into a listing of multipart uploads."""
        body = super().__call__(environ, start_response)
        if environ["REQUEST_METHOD"] != "GET" or "uploads" not in environ["QUERY_STRING"].split("&"):
            return body
        now = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime()).encode()
        return [b"".join(body).replace(_FIXED_DATE, now)]


if __name__ == "__main__":
    server.DomainDispatcherApplication = _Application
    server.main()
