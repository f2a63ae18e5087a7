// Logs in with pgjdbc to each URL of the command line, and prints the role.

import java.sql.DriverManager;

class LogIn {
    public static void main(String[] urls) throws Exception {
        for (String url : urls) {
            try (var connection = DriverManager.getConnection(url)) {
                var rows = connection.createStatement().executeQuery("SELECT current_user");
                rows.next();
                System.out.println(rows.getString(1));
            }
        }
    }
}
