# From the root of the checkout: docker build -f dkv/docs/deploy/Dockerfile -t dkv:local .
# The first stage has a C compiler, which the image itself does not need.
FROM python:3.15 AS build
WORKDIR /source
COPY pyproject.toml README.md ./
COPY dkv dkv
COPY harness harness
RUN python -m venv /opt/dkv && /opt/dkv/bin/pip install --no-cache-dir .

FROM python:3.15-slim
COPY --from=build /opt/dkv /opt/dkv
RUN install -d -o 7400 -g 7400 /var/lib/dkv
USER 7400:7400
ENV PATH=/opt/dkv/bin:$PATH
# The data lie one level below the volume, so that they can be moved aside within it.
ENV DKV_DATA_DIR=/var/lib/dkv/data
ENV DKV_REST=0.0.0.0:7400
ENV DKV_GOSSIP=0.0.0.0:7401
ENV DKV_RAFT=0.0.0.0:7402
# Commands that are run inside the container ask its own node.
ENV DKV_NODES=127.0.0.1:7400
VOLUME /var/lib/dkv
EXPOSE 7400 7401 7401/udp 7402
HEALTHCHECK --interval=10s --timeout=5s --start-period=2m \
    CMD ["python", "-c", "import http.client as h, sys; c = h.HTTPConnection('127.0.0.1:7400'); c.request('GET', '/readyz'); sys.exit(c.getresponse().status != 200)"]
ENTRYPOINT ["dkv"]
CMD ["serve"]
