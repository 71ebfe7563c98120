import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Drives Kafka's own client. clients.py describes the commands. */
public class Driver {
    static KafkaProducer<byte[], byte[]> producer;

    public static void main(String[] arguments) throws Exception {
        var json = new ObjectMapper();
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            Map<String, Object> response;
            try {
                response = Map.of("offsets", run(json.readTree(line)));
            } catch (Exception error) {
                response = Map.of("error", error + ": " + error.getCause());
            }
            System.out.println(json.writeValueAsString(response));
        }
    }

    static List<Long> run(JsonNode command) throws Exception {
        var topic = command.path("topic").asText();
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", command.get("address").asText()));
        switch (command.get("name").asText()) {
            case "open" -> {
                if (command.has("compression")) settings.put("compression.type", command.get("compression").asText());
                if (command.has("acks")) settings.put("acks", command.get("acks").asText());
                if (command.has("large")) settings.putAll(Map.of("batch.size", 1_000_000, "linger.ms", 60_000));
                producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
            }
            case "send" -> {
                return send(topic, command.get("messages"));
            }
            case "close" -> producer.close(Duration.ZERO);
            case "subscribe" -> {
                settings.put("group.id", "group");
                try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
                    consumer.subscribe(List.of(topic));
                    consumer.poll(Duration.ofHours(1));
                }
            }
            case "assign" -> {
                try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
                    consumer.assign(List.of(new TopicPartition(topic, 0)));
                    consumer.poll(Duration.ofHours(1));
                }
            }
            case "transact" -> {
                settings.put("transactional.id", "transaction");
                try (var transactional = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
                    transactional.initTransactions();
                }
            }
            case "create" -> {
                try (var admin = Admin.create(settings)) {
                    admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all().get();
                }
            }
            case "delete" -> {
                try (var admin = Admin.create(settings)) {
                    admin.deleteTopics(List.of(topic)).all().get();
                }
            }
            default -> throw new AssertionError(command);
        }
        return List.of();
    }

    static List<Long> send(String topic, JsonNode messages) throws Exception {
        var futures = new ArrayList<Future<RecordMetadata>>();
        for (var message : messages) {
            var record = new ProducerRecord<>(
                    topic, null, message.get("time").asLong(), message.get("key").binaryValue(), message.get("value").binaryValue());
            for (var header : message.get("headers")) {
                record.headers().add(header.get("key").asText(), header.get("value").binaryValue());
            }
            futures.add(producer.send(record));
        }
        producer.flush();
        var offsets = new ArrayList<Long>();
        for (var future : futures) offsets.add(future.get().offset());
        return offsets;
    }
}
