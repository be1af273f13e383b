<!-- The jars of BookKeeper, which clusters.py downloads. Those of Kafka come from net/kafka/judges/fetch. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>tidelog</groupId>
  <artifactId>competitors</artifactId>
  <version>0</version>
  <dependencies>
    <dependency><groupId>org.apache.bookkeeper</groupId><artifactId>bookkeeper-server</artifactId><version>4.18.2</version></dependency>
    <!-- The ZooKeeper server needs these two. -->
    <dependency><groupId>io.dropwizard.metrics</groupId><artifactId>metrics-core</artifactId><version>4.2.40</version></dependency>
    <dependency><groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.12</version></dependency>
  </dependencies>
</project>
