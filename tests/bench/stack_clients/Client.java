import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Scanner;

/** HikariCP with pgjdbc. ../stacks.py describes the input and the output. */
public class Client {
    static HikariDataSource open(String port) {
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + port + "/" + System.getenv("PGDATABASE") + "?sslmode=disable");
        pool.setUsername(System.getenv("PGUSER"));
        pool.setPassword(System.getenv("PGPASSWORD"));
        return pool;
    }

    static int run(Connection connection, String name, Object value) throws SQLException {
        try (var statement = connection.prepareStatement(System.getenv(name).replace("$1", "?"))) {
            statement.setObject(1, value);
            int rows = 0;
            if (statement.execute()) {
                for (var result = statement.getResultSet(); result.next(); ) rows++;
            }
            return rows;
        }
    }

    public static void main(String[] arguments) throws SQLException {
        var pools = new HashMap<String, HikariDataSource>();
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] fields = input.nextLine().split(" ");
            int key = Integer.parseInt(fields[2]), rows;
            try (var connection = pools.computeIfAbsent(fields[0], Client::open).getConnection()) {
                rows = run(connection, "BY_NUMBER", key);
                if (fields[1].equals("write")) run(connection, "WRITE", key);
                rows += run(connection, "BY_TEXT", fields[3]) + run(connection, "BY_LIST", new int[] {key, key + 1, key + 2});
            }
            System.out.println(rows);
        }
    }
}
