# The image for the agents, console and gateway in compose.yaml and ops/kubernetes: the package and workers/.
# Build it from the top of the checkout: docker build -f ops/Dockerfile -t streammesh .
FROM python:3.14-slim AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /build
RUN python -m venv /venv
COPY pyproject.toml README.md LICENSE ./
# Install the dependencies with a stub of the package, so that a code change does not invalidate this layer.
RUN mkdir streammesh && touch streammesh/__init__.py && /venv/bin/pip install '.[cli,fast,web,mcp,a2a,encryption,postgres]' dumb-init
# The profile `ask` sets this. Its agents have no route to the outside, so the image holds their model.
ARG WITH_MODEL=""
COPY workers/ask/encoder.py ./
RUN [ -z "$WITH_MODEL" ] || { /venv/bin/pip install '.[demo]' \
    && HF_HUB_CACHE=/venv/models /venv/bin/python -c "import encoder; encoder.download()" && chmod -R a+rX /venv/models; }
COPY streammesh streammesh
RUN /venv/bin/pip install --no-deps --force-reinstall .

FROM python:3.14-slim
# The base image has no bytecode for the standard library, so every process would compile it again.
RUN python -c "import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path('stdlib'), quiet=1)"
WORKDIR /app
COPY --from=build /venv /venv
COPY workers workers
RUN /venv/bin/python -m compileall -q workers && install -d -o 10001 -g 10001 /index
ENV PATH=/venv/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 10001:10001
# An init process forwards signals and reaps the orphaned child processes of handlers.
ENTRYPOINT ["dumb-init", "--single-child", "--"]
CMD ["streammesh", "--help"]
