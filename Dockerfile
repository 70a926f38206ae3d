# Ray and TimeTier, for configs/kuberay.yaml and for `timetier dev`. Build it in a checkout:
#     docker build --tag timetier:0.10.0 .
FROM rayproject/ray:2.61.0-py311
# The compiler is for the innermost loops.
RUN sudo apt-get update && sudo apt-get install -y --no-install-recommends gcc libc6-dev
COPY --chown=ray . /tmp/timetier
RUN pip install --no-cache-dir /tmp/timetier
# A store for development, at port 8271. KubeRay replaces this command.
CMD ["timetier", "dev", "--config", "/tmp/timetier/configs/container.yaml"]
