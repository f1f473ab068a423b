# Two images from one file: kvctrld (docker build .) and the proxy in front of it
# (docker build --target front .). BuildKit and the classic builder both work.
#
# Behind a proxy: --build-arg HTTP_PROXY=… --build-arg HTTPS_PROXY=… --build-arg GOPROXY=….
# If no image registry can be reached, scripts/stand-in-images.sh builds the two base images.

FROM golang:1.27-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libzmq3-dev pkg-config && rm -rf /var/lib/apt/lists/*
WORKDIR /src
ARG GOPROXY
ENV GOTOOLCHAIN=local
# The modules come first: they stay in the cache while only our code changes.
COPY go.mod go.sum ./
RUN go mod download
COPY . .
# `make image` sets both. Without them, the binary reports the development version and an unknown commit.
ARG VERSION
ARG COMMIT
RUN go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=${VERSION} -X main.commit=${COMMIT}" -o /kvctrld ./cmd/kvctrld
RUN scripts/collect-licenses.sh /doc/licenses && cp LICENSE /doc

# What both images have.
FROM debian:bookworm-slim AS base
RUN apt-get update && apt-get install -y --no-install-recommends libzmq5 ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /kvctrld /usr/local/bin/kvctrld
COPY --from=build /doc /usr/share/doc/kvctrld
# A user with a fixed number, so that a volume keeps its owner from image to image. It is
# named by number below, because Kubernetes cannot tell whether a name is root.
RUN groupadd --gid 10001 kvctrl && useradd --uid 10001 --gid kvctrl --no-create-home --home-dir /data --shell /usr/sbin/nologin kvctrl

# The proxy: Debian's HAProxy. It contains kvctrld for the health check and for operators.
FROM base AS front
LABEL org.opencontainers.image.title="kvctrl-front" \
      org.opencontainers.image.description="HAProxy for kvctrl, the controller that looks up, moves, pins, compresses and clears the prompts that vLLM engines have cached"
RUN apt-get update && apt-get install -y --no-install-recommends haproxy && rm -rf /var/lib/apt/lists/*
COPY deploy/haproxy.cfg /etc/haproxy/haproxy.cfg
USER 10001:10001
EXPOSE 9000 8300 9001 8400 8082 9300
# Healthy if some replica is alive. FRONT_STATS may name every interface, such as *:8404.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["sh", "-c", "at=${FRONT_STATS:-127.0.0.1:8404}; case $at in '*':*|:*) at=127.0.0.1:${at##*:};; esac; kvctrld alive http://$at/alive"]
# SIGTERM would abort requests in progress; SIGUSR1 lets them finish.
STOPSIGNAL SIGUSR1
ENTRYPOINT ["haproxy", "-W", "-db", "-f", "/etc/haproxy/haproxy.cfg"]

FROM base AS kvctrld
LABEL org.opencontainers.image.title="kvctrld" \
      org.opencontainers.image.description="Highly available controller for LMCache: looks up, moves, pins, compresses and clears the prompts that vLLM engines have cached"
RUN install -d -m 0700 -o kvctrl -g kvctrl /data
USER 10001:10001
WORKDIR /data
VOLUME /data
ENV KVCTRL_DATA_DIR=/data
# REST; PULL, and PULL of LMCache before 0.3.12; ROUTER; heartbeats; other replicas
EXPOSE 9000 8300 9001 8400 8082 9300 9400
# Healthy if it answers, whatever its port, with or without TLS. Not "if there is a leader":
# without a quorum, some orchestrators would restart the replicas that still answer lookups.
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["kvctrld", "alive"]
ENTRYPOINT ["kvctrld"]
CMD ["serve"]
