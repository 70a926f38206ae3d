# For `timetier dev` in a container, whose port is published to its own machine only:
#     docker run --rm --publish 127.0.0.1:8271:8271 timetier:0.10.0
gateway:
  host: 0.0.0.0
  allow_plain_http: true
