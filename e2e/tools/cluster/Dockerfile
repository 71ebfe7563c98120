# The images that only tests use. images.sh provides the context, with the shared libraries in `base`.

FROM scratch AS pause
COPY pause /
USER 65532:65532
ENTRYPOINT ["/pause"]

# The test client that runs inside Pods.
FROM scratch AS pyramid-probe
COPY base pyramid-probe /
USER 65532:65532
ENTRYPOINT ["/pyramid-probe"]

# Replaces the image of the evaluation bucket, because the nodes cannot reach a registry. Like that
# image, it has a shell and sets no user.
FROM scratch AS seaweedfs
COPY base /
COPY weed sh /bin/
ENV PATH=/bin

# Replaces the official image of PostgreSQL, as far as the quickstart uses it.
FROM scratch AS postgres
COPY base /
ENV PATH=/bin PGDATA=/var/lib/postgresql/data
STOPSIGNAL SIGINT
ENTRYPOINT ["/bin/sh", "/postgres-entrypoint.sh"]

# Replaces the image that the quickstart builds from docs/examples/two-services/Dockerfile.
FROM scratch AS projector
COPY base /
ENV PATH=/bin PYTHONPATH=/packages
USER 65532:65532
ENTRYPOINT ["python", "/projection.py"]
