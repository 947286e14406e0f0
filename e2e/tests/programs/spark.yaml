apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: spark}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: spark}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: spark}
rules:
- {apiGroups: [""], resources: [configmaps, persistentvolumeclaims, pods, services], verbs: ["*"]}
---
# The Pod template of the driver and the executor, and what Spark's own image does at its start.
apiVersion: v1
kind: ConfigMap
metadata: {name: spark}
data:
  pod.yaml: |
    apiVersion: v1
    kind: Pod
    spec:
      containers:
      - name: spark
        command: [bash, /config/entrypoint]
        env: [{name: SPARK_HOME, value: /opt/spark-home}]
        volumeMounts: [{name: spark, mountPath: /opt/spark-home}, {name: config, mountPath: /config}]
      volumes:
      - {name: spark, hostPath: {path: $PROGRAMS/python/pyspark}}
      - {name: config, configMap: {name: spark}}
  Pi.scala: |
    object Pi {
      def main(arguments: Array[String]): Unit = {
        val spark = new org.apache.spark.SparkContext(new org.apache.spark.SparkConf())
        val terms = spark.range(0, 100000).map(k => (4 - 8 * (k % 2)) / (2.0 * k + 1))
        println("Pi is roughly " + terms.sum())
        spark.stop()
      }
    }
  entrypoint: |
    java -cp "$SPARK_HOME/jars/*" scala.tools.nsc.Main -usejavacp -d /tmp/pi.jar /config/Pi.scala
    if [ "$1" = driver ]; then
      shift
      exec "$SPARK_HOME/bin/spark-submit" --deploy-mode client --conf "spark.driver.bindAddress=$SPARK_DRIVER_BIND_ADDRESS" "$@"
    fi
    mapfile -t options < <(env | sed -n 's/^SPARK_JAVA_OPT_[0-9]*=//p')
    exec java "${options[@]}" "-Xmx$SPARK_EXECUTOR_MEMORY" -cp "$SPARK_HOME/jars/*" \
      org.apache.spark.scheduler.cluster.k8s.KubernetesExecutorBackend --driver-url "$SPARK_DRIVER_URL" \
      --executor-id "$SPARK_EXECUTOR_ID" --cores "$SPARK_EXECUTOR_CORES" --app-id "$SPARK_APPLICATION_ID" \
      --hostname "$SPARK_EXECUTOR_POD_IP" --resourceProfileId "$SPARK_RESOURCE_PROFILE_ID" --podName "$SPARK_EXECUTOR_POD_NAME"
---
# It has no token, so Java's client must read the kubeconfig.
apiVersion: v1
kind: Pod
metadata: {name: submit}
spec:
  restartPolicy: Never
  hostNetwork: true
  automountServiceAccountToken: false
  containers:
  - name: submit
    image: java:1
    env: [{name: KUBECONFIG, value: /kubeconfig}, {name: SPARK_HOME, value: /opt/spark-home}, {name: SPARK_LOCAL_IP, value: 127.0.0.1}]
    command: [sh, -ec]
    args:
    - |
      exec $SPARK_HOME/bin/spark-submit --master k8s://https://127.0.0.1:6443 --deploy-mode cluster \
        --conf spark.kubernetes.container.image=java:1 --conf spark.kubernetes.driver.pod.name=driver \
        --conf spark.kubernetes.driver.podTemplateFile=/config/pod.yaml \
        --conf spark.kubernetes.executor.podTemplateFile=/config/pod.yaml \
        --conf spark.kubernetes.driver.request.cores=100m --conf spark.kubernetes.executor.request.cores=100m \
        --conf spark.kubernetes.submission.waitAppCompletion=false --conf spark.executor.instances=1 \
        --class Pi local:///tmp/pi.jar
    volumeMounts:
    - {name: spark, mountPath: /opt/spark-home}
    - {name: config, mountPath: /config}
    - {name: kubeconfig, mountPath: /kubeconfig}
  volumes:
  - {name: spark, hostPath: {path: $PROGRAMS/python/pyspark}}
  - {name: config, configMap: {name: spark}}
  - {name: kubeconfig, hostPath: {path: $MACHINE/admin.kubeconfig}}
