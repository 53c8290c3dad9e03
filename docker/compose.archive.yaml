# Adds a continuous backup to compose.yaml. If all volumes are lost, the nodes restore themselves from it.
#
#   sudo install -d -o 65532 -g 65532 -m 700 /mnt/backups/muster
#   export MUSTER_ARCHIVE_DIR=/mnt/backups/muster
#   docker compose -f docker/compose.yaml -f docker/compose.archive.yaml up
#
# The ring (/d) is not archived continuously. Run `muster archive snapshot` before you delete the volumes.
#
# The directory belongs on another disk than Docker's volumes. For a bucket, remove the volume, set MUSTER_ARCHIVE to
# s3://BUCKET/PATH, and add the AWS_* variables. See docs/operations/backup.md.
x-archived: &archived
  environment:
    MUSTER_ARCHIVE: /archive
    MUSTER_RESTORE_IF_EMPTY: "true"
  volumes:
    - type: bind
      source: ${MUSTER_ARCHIVE_DIR:?must name the directory of the archive}
      target: /archive

services:
  n1: *archived
  n2: *archived
  n3: *archived
  extra: *archived
