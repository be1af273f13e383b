import java.io.*;
import java.util.Arrays;
import org.apache.kafka.common.utils.internals.Exit;

/** Runs one of Kafka's tools for each line of the input, so that all runs share a warm JVM. Prints each output as one line. */
class KafkaTools {
    public static void main(String[] arguments) throws Exception {
        var out = System.out;
        var in = new BufferedReader(new InputStreamReader(System.in));
        var printed = new ByteArrayOutputStream();
        System.setOut(new PrintStream(printed, true));
        Exit.setExitProcedure((code, message) -> {}); // a tool that fails prints no result
        for (String line; (line = in.readLine()) != null;) {
            var words = line.split(" ");
            printed.reset();
            Class.forName("org.apache.kafka.tools." + words[0]).getMethod("main", String[].class)
                .invoke(null, (Object) Arrays.copyOfRange(words, 1, words.length));
            out.println("done " + printed.toString().replace('\n', ' '));
        }
    }
}
