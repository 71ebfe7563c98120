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
