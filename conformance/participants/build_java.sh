#!/usr/bin/env bash
# Builds examples/java into the directory that is the first argument, unless that is up to date.
set -euo pipefail

cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.."
place=$1
sources=(examples/java/src/main/java/example/*.java)
inputs=("${sources[@]}" examples/java/pom.xml proto/stubs.py proto/cronoq/v1/*.proto)
stamp=$({ cat -- "${inputs[@]}" conformance/participants/build_java.sh; java -version 2>&1; } | cksum)
[[ -f $place/stamp && $(<"$place/stamp") == "$stamp" ]] && exit

rm -rf -- "$place"/{stamp,src,target}
mkdir -p -- "$place/src/main/java/example"
cp -- examples/java/pom.xml "$place/"
cp -- "${sources[@]}" "$place/src/main/java/example/"
python3 proto/stubs.py java "$place/src/main/java"
cd -- "$place"
MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn --batch-mode --quiet package

# Every scenario starts a JVM. An archive of verified classes makes that much cheaper.
home=$(java -XshowSettings:properties -version 2>&1 | sed -n 's/^ *java.home = //p')
{
  cat -- "$home/lib/classlist"
  for jar in target/{example,grpc-*,gson-*,okio-jvm-*,protobuf-java-*}.jar; do jar -tf "$jar"; done |
    sed -n '/^META-INF/d; s/\.class$//p'
} >classes.txt
java -Xshare:dump -XX:SharedClassListFile=classes.txt -XX:SharedArchiveFile=classes.jsa -cp "$PWD/target/*"
echo "$stamp" >stamp
